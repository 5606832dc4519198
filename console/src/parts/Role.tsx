// Controls and content that need a role.
import { Button, type ButtonProps, Tooltip } from "@patternfly/react-core";
import type { ReactNode } from "react";
import { useRefusal } from "../api/role";
import type { Role } from "../api/types";
import { Empty } from "./Empty";

export interface RoleButtonProps extends Omit<ButtonProps, "ref"> {
  needs?: Role;
  /** Disables the button for every role, with this reason. */
  unavailable?: string | false;
}

/** A disabled button stays focusable, so that keyboard users get the reason too. With `href` it is a link. */
export function RoleButton({ needs = "read", unavailable, href, ...rest }: RoleButtonProps): ReactNode {
  const reason = useRefusal(needs) ?? unavailable;
  if (!reason) return <Button component={href ? "a" : "button"} href={href} {...rest} />;
  return (
    <Tooltip content={reason} aria="none" appendTo={tooltipParent}>
      <Button {...rest} component="button" isAriaDisabled aria-description={reason} />
    </Tooltip>
  );
}

const tooltipParent = (): HTMLElement =>
  document.querySelector<HTMLElement>("[role=dialog]") ?? document.querySelector("main") ?? document.body;

/** Mounts its children only for users who have the role, because each refused request is audited. */
export function Restricted({ needs, children }: { needs: Role; children: ReactNode }): ReactNode {
  const reason = useRefusal(needs);
  return reason ? <Empty title="Access restricted">{reason}</Empty> : children;
}
