// The pieces that pages are laid out with.
import { Card, CardBody, CardHeader, CardTitle } from "@patternfly/react-core";
import { type ReactNode, useEffect, useRef } from "react";
import { RoleButton, type RoleButtonProps } from "./Role";

/** The heading takes the focus, so that a screen reader tells of the new page and Tab goes on from there. */
export function Page({
  title,
  actions,
  children,
}: {
  title: string;
  actions?: ReactNode;
  children: ReactNode;
}) {
  const heading = useRef<HTMLHeadingElement>(null);
  useEffect(() => {
    document.title = `${title} – Cluster Shared Volumes`;
    heading.current?.focus();
  }, [title]);
  return (
    <>
      <div className="row spread">
        <h1 ref={heading} tabIndex={-1}>
          {title}
        </h1>
        {actions}
      </div>
      {children}
    </>
  );
}

export function Panel({
  title,
  actions,
  children,
}: {
  title?: string;
  actions?: ReactNode;
  children: ReactNode;
}) {
  return (
    <Card>
      {title && (
        <CardHeader
          hasWrap
          actions={actions ? { actions: <div className="row">{actions}</div>, hasNoOffset: true } : undefined}
        >
          <CardTitle component="h2">{title}</CardTitle>
        </CardHeader>
      )}
      <CardBody className="stack">{children}</CardBody>
    </Card>
  );
}

export function Facts({ of }: { of: Record<string, ReactNode> }) {
  return (
    <dl className="facts">
      {Object.entries(of).map(([name, value]) => (
        <div key={name}>
          <dt className="subtle">{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

export type ActionProps = {
  verb: string;
  on: string;
  /** The button's text, if the verb alone is unclear. */
  text?: string;
} & RoleButtonProps;

/** A button whose name for screen readers tells what it acts on, since every row has one like it. */
export function Action({ verb, on, text, ...rest }: ActionProps) {
  return (
    <RoleButton variant="secondary" size="sm" aria-label={text ?? `${verb} ${on}`} {...rest}>
      {text ?? verb}
    </RoleButton>
  );
}
