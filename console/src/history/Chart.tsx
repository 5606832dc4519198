// Lines over time. The legend has the latest and the highest value in words, for those who do not see lines.
import type { Sample } from "../api/types";
import { NOTHING } from "../format";
import { Panel } from "./Page";

type ValueOf = (sample: Sample) => number | null | undefined;

interface Props {
  title: string;
  samples: Sample[];
  lines: Record<string, ValueOf>;
  format: (value: number) => string;
  top?: number | null;
}

export function Chart({ title, samples, lines, format, top }: Props) {
  const [first, last] = [samples[0], samples.at(-1)];
  if (!first || !last)
    return (
      <Panel title={title}>
        <p className="subtle">No samples yet.</p>
      </Panel>
    );

  const peak = (valueOf: ValueOf) => Math.max(...samples.map((sample) => valueOf(sample) ?? 0));
  const ceiling = top || roundUp(Math.max(...Object.values(lines).map(peak)) || 1);
  const spanMs = last.at_unix_ms - first.at_unix_ms || 1;
  // A sample without a value breaks the line; "h0" makes a dot of a value that stands alone.
  const outline = (valueOf: ValueOf) =>
    samples
      .map((sample, index) => {
        const [value, before] = [valueOf(sample), samples[index - 1]];
        if (value == null) return "";
        const point = [
          (100 * (sample.at_unix_ms - first.at_unix_ms)) / spanMs,
          100 - (100 * value) / ceiling,
        ];
        return before && valueOf(before) != null ? `L${point}` : `M${point}h0`;
      })
      .join("");

  return (
    <Panel title={title}>
      <div className="chart subtle" aria-hidden>
        <div className="scale">
          {[ceiling, ceiling / 2, 0].map((value) => (
            <span key={value}>{format(value)}</span>
          ))}
        </div>
        <svg viewBox="0 0 100 100" preserveAspectRatio="none">
          <path className="rules" d="M0,0h100M0,50h100M0,100h100" />
          {Object.values(lines).map((valueOf, index) => (
            <path key={index} className={`line-${index}`} d={outline(valueOf)} />
          ))}
        </svg>
        <div className="row spread">
          {[first, last].map((sample, index) => (
            <span key={index}>{new Date(sample.at_unix_ms).toLocaleTimeString()}</span>
          ))}
        </div>
      </div>
      <div>
        {Object.entries(lines).map(([name, valueOf], index) => {
          const now = valueOf(last);
          return (
            <p key={name}>
              <span className={`swatch line-${index}`} /> {name}: {now == null ? NOTHING : format(now)}{" "}
              <span className="subtle">(peak {format(peak(valueOf))})</span>
            </p>
          );
        })}
      </div>
    </Panel>
  );
}

function roundUp(value: number) {
  const step = 10 ** Math.floor(Math.log10(value));
  return Math.ceil(value / step) * step;
}
