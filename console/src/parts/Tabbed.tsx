// Tabs of which only the selected one is mounted, so that the others poll nothing.
import { Tab, Tabs, TabTitleText } from "@patternfly/react-core";
import type { ReactNode } from "react";

interface Props {
  label: string;
  /** The content for each title. */
  tabs: Record<string, ReactNode>;
  /** A title in lower case, with dashes for spaces. Anything else selects the first tab. */
  selected?: string;
  onSelect: (key: string) => void;
}

const keyOf = (title: string): string => title.toLowerCase().replaceAll(" ", "-");

export function Tabbed({ label, tabs, selected, onSelect }: Props): ReactNode {
  const keys = Object.keys(tabs).map(keyOf);
  return (
    <Tabs
      tabListAriaLabel={label}
      unmountOnExit
      activeKey={keys.find((key) => key === selected) ?? keys[0]}
      onSelect={(_, key) => onSelect(String(key))}
    >
      {Object.entries(tabs).map(([title, content]) => (
        <Tab key={title} eventKey={keyOf(title)} title={<TabTitleText>{title}</TabTitleText>}>
          <div className="stack">{content}</div>
        </Tab>
      ))}
    </Tabs>
  );
}
