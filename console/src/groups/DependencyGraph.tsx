// A group's dependencies. The boxes are an ordinary list of links in start order; only the arrows are a drawing.
import { type ReactNode, useId } from "react";
import { path } from "../api/client";
import type { Resource } from "../api/types";
import { State } from "../parts/State";
import "./graph.css";
import { type Cell, layOut } from "./layout";

// In rem, so that the graph grows with the user's font size.
const BOX = { width: 12, height: 5.5 };
const GAP = { x: 4, y: 1 };

const left = (column: number): number => column * (BOX.width + GAP.x);
const top = (row: number): number => row * (BOX.height + GAP.y);
const rem = (lengths: Record<string, number>): Record<string, string> =>
  Object.fromEntries(Object.entries(lengths).map(([name, length]) => [name, `${length}rem`]));

function curve(cells: Cell[]): string {
  const steps = cells.slice(1).map((to, index) => {
    const x = left(to.column);
    const [fromY, toY] = [cells[index]!, to].map(({ row }) => top(row) + BOX.height / 2);
    return `${x - GAP.x},${fromY} C${x - GAP.x / 2},${fromY} ${x - GAP.x * 0.75},${toY} ${x},${toY}`;
  });
  return `M${steps.join(" L")}`;
}

export function DependencyGraph({ resources }: { resources: Resource[] }): ReactNode {
  const arrow = useId();
  const { boxes, edges, columns, rows } = layOut(resources);
  const size = { width: left(columns) - GAP.x, height: top(rows) - GAP.y };
  return (
    <>
      <div className="graph">
        <svg aria-hidden viewBox={`0 0 ${size.width} ${size.height}`} style={rem(size)}>
          <marker id={arrow} markerWidth={6} markerHeight={6} refX={6} refY={3} orient="auto">
            <path d="M0,0 L6,3 L0,6" />
          </marker>
          {edges.map(({ cells, isAlternative }, index) => (
            <path
              key={index}
              d={curve(cells)}
              strokeDasharray={isAlternative ? 0.3 : undefined}
              markerEnd={`url(#${arrow})`}
            />
          ))}
        </svg>
        <ol aria-label="Resources in start order">
          {boxes.map(({ resource: { name, kind, state, depends }, column, row }) => (
            <li key={name} style={rem({ ...BOX, left: left(column), top: top(row) })}>
              <a href={path`#/resources/${name}`} title={name}>
                {name}
              </a>
              <span className="subtle" title={kind}>
                {kind}
              </span>
              <State is={state} />
              {depends && <span className="pf-v6-screen-reader">depends on {depends}</span>}
            </li>
          ))}
        </ol>
      </div>
      <p className="subtle">
        Resources start in the direction of the arrows and stop in reverse. Dashed arrows are alternatives.
      </p>
    </>
  );
}
