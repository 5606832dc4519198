// What the charts and the ranking have in common.
import { Alert, ToggleGroup, ToggleGroupItem } from "@patternfly/react-core";
import type { ReactNode } from "react";
import { useRemembered } from "../shell/address";
import type { Period } from "./timeline";

interface Props {
  of: Period[];
  value: Period;
  onChange: (period: Period) => void;
}

/** The chosen one of `periods`, at first the first. */
export function usePeriod(periods: [Period, ...Period[]]): [Period, (period: Period) => void] {
  const [label, setLabel] = useRemembered("period", periods[0].label);
  return [periods.find((period) => period.label === label) ?? periods[0], (period) => setLabel(period.label)];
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
