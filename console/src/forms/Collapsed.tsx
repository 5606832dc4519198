// Form fields that most users leave at their defaults.
import { ExpandableSection } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";

/** The fields are mounted only while shown, because some of them poll the API. */
export function Collapsed({ title, children }: { title: string; children: ReactNode }): ReactNode {
  const [isOpen, setOpen] = useState(false);
  return (
    <ExpandableSection toggleText={title} isExpanded={isOpen} onToggle={(_, to) => setOpen(to)}>
      {isOpen && <div className="stack">{children}</div>}
    </ExpandableSection>
  );
}
