// What the charts and the ranking have in common.
import { Alert, ToggleGroup, ToggleGroupItem } from "@patternfly/react-core";
import type { ReactNode } from "react";
import type { Period } from "./timeline";

interface Props {
  of: Period[];
  value: Period;
  onChange: (period: Period) => void;
}

export function PeriodChoice({ of, value, onChange }: Props): ReactNode {
  return (
    <ToggleGroup aria-label="Period">
      {of.map((period) => (
        <ToggleGroupItem
          key={period.label}
          text={period.label}
          isSelected={period === value}
          onChange={() => onChange(period)}
        />
      ))}
    </ToggleGroup>
  );
}

export function SilentNodes({ nodes }: { nodes: string[] }): ReactNode {
  const title = `The data recorded by ${nodes.join(", ")} is missing, because there was no reply`;
  return nodes.length > 0 && <Alert variant="warning" isInline component="p" title={title} />;
}
