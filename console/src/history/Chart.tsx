// Lines over time. The legend has the latest and the highest value in words, for those who do not see lines.
import type { ReactNode } from "react";
import type { Timeline } from "../api/types";
import { NOTHING } from "../format";
import { Panel } from "../parts/Page";
import { MARKS, namesOf, stepsOf, timeIn } from "./timeline";

type ValueOf<S> = (sample: S) => number | null | undefined;

/** A letter needs this much of the width, in percent. A mark that is closer to the last label adds its letters to that. */
const LETTER_WIDTH = 3;

interface Props<S> {
  title: string;
  timeline: Timeline;
  samples: S[];
  lines: Record<string, ValueOf<S>>;
  format: (value: number) => string;
  top?: number | null;
  /** The scale ends at a power of two. */
  isBinary?: boolean;
}

export function Chart<S extends { at_unix_ms: number }>({
  title,
  timeline,
  samples,
  lines,
  format,
  top,
  isBinary,
}: Props<S>): ReactNode {
  const last = samples.at(-1);
  if (!last)
    return (
      <Panel title={title}>
        <p className="subtle">No samples in this period.</p>
      </Panel>
    );

  const { from_unix_ms: from, until_unix_ms: until, step_s } = timeline;
  const time = timeIn(timeline);
  const x = (unixMs: number): number => (100 * (unixMs - from)) / (until - from);
  const peak = (valueOf: ValueOf<S>): S =>
    samples.reduce((best, sample) => ((valueOf(sample) ?? 0) > (valueOf(best) ?? 0) ? sample : best));
  const highest = Math.max(...Object.values(lines).map((valueOf) => valueOf(peak(valueOf)) ?? 0));
  const ceiling = top && top >= highest ? top : roundUp(highest || 1, isBinary ? 2 : 10);
  // A missing step or value breaks the line; "h0" makes a dot of a value that stands alone.
  const outline = (valueOf: ValueOf<S>): string =>
    samples
      .map((sample, index) => {
        const [value, before] = [valueOf(sample), samples[index - 1]];
        if (value == null) return "";
        const point = [x(sample.at_unix_ms), 100 - (100 * value) / ceiling];
        const continues =
          before && valueOf(before) != null && sample.at_unix_ms - before.at_unix_ms <= 1000 * step_s;
        return continues ? `L${point}` : `M${point}h0`;
      })
      .join("");
  const steps = stepsOf(timeline.marks).map((step) => ({ ...step, letters: new Set<string>() }));
  let label: (typeof steps)[number] | undefined;
  for (const step of steps) {
    if (!label || x(step.unixMs) >= x(label.unixMs) + LETTER_WIDTH * label.letters.size) label = step;
    for (const kind of step.kinds) label.letters.add(MARKS[kind].letter);
  }
  const marks = steps.map(({ unixMs, kinds, letters }) => (
    <span
      key={unixMs}
      className="mark"
      style={{ left: `${x(unixMs)}%` }}
      title={`${time(unixMs)}: ${namesOf(kinds)}`}
      data-letters={[...letters].join("")}
    />
  ));

  return (
    <Panel title={title}>
      <div className="chart subtle" aria-hidden>
        <div className="scale">
          {[ceiling, ceiling / 2, 0].map((value) => (
            <span key={value}>{format(value)}</span>
          ))}
        </div>
        <div className="plot">
          {marks}
          <svg viewBox="0 0 100 100" preserveAspectRatio="none">
            <path className="rules" d="M0,0h100M0,50h100M0,100h100" />
            {Object.values(lines).map((valueOf, index) => (
              <path key={index} className={`line-${index}`} d={outline(valueOf)} />
            ))}
          </svg>
        </div>
        <div className="row spread">
          {[from, (from + until) / 2, until].map((unixMs) => (
            <span key={unixMs}>{time(unixMs)}</span>
          ))}
        </div>
      </div>
      <div>
        {Object.entries(lines).map(([name, valueOf], index) => {
          const [latest, best] = [valueOf(last), peak(valueOf)];
          const most = valueOf(best);
          return (
            <p key={name}>
              <span className={`swatch line-${index}`} /> {name}: {latest == null ? NOTHING : format(latest)}{" "}
              {!!most && (
                <span className="subtle">
                  (peak {format(most)} at {time(best.at_unix_ms)})
                </span>
              )}
            </p>
          );
        })}
      </div>
    </Panel>
  );
}

function roundUp(value: number, base: number): number {
  const step = base ** Math.floor(Math.log(value) / Math.log(base));
  return Math.ceil(value / step) * step;
}
