// Places a group's resources on a grid, each to the right of those it depends on.
import type { Resource, Schemas } from "../api/types";

type Dependent = Pick<Resource, "name" | "needs">;

export interface Cell {
  column: number;
  row: number;
}

export interface Edge {
  /** One cell per column, from the provider to its dependent. */
  cells: Cell[];
  isAlternative: boolean;
}

export interface Layout<T> {
  /** In start order. */
  boxes: (Cell & { resource: T })[];
  edges: Edge[];
  columns: number;
  rows: number;
}

/** The resources that an expression names, and whether each is part of an "or". */
export function providers(
  needs: Schemas["Dependency"][],
  isAlternative = false,
): { name: string; isAlternative: boolean }[] {
  return needs.flatMap((need) => {
    if ("resource" in need) return [{ name: need.resource, isAlternative }];
    return "all" in need ? providers(need.all, isAlternative) : providers(need.any, true);
  });
}

/** The cluster refuses cycles, so every resource gets a layer. */
function layers<T extends Dependent>(resources: T[]): T[][] {
  const names = new Set(resources.map(({ name }) => name));
  const isReady = ({ needs }: T): boolean => providers(needs).every(({ name }) => !names.has(name));
  const first = resources.filter(isReady);
  return first.length ? [first, ...layers(resources.filter((resource) => !isReady(resource)))] : [];
}

/** An edge that skips a column gets an empty cell there, so that it never passes behind a box. */
export function layOut<T extends Dependent>(resources: T[]): Layout<T> {
  const columns = layers(resources);
  const heights = columns.map((layer) => layer.length);
  const boxes = columns.flatMap((layer, column) => layer.map((resource, row) => ({ resource, column, row })));
  const lanes = new Map<string, Cell[]>(boxes.map(({ resource, ...cell }) => [resource.name, [cell]]));
  const edges = boxes.flatMap(({ resource, ...end }) =>
    providers(resource.needs).flatMap(({ name, isAlternative }) => {
      const lane = lanes.get(name);
      if (!lane) return [];
      for (let column = lane.at(-1)!.column + 1; column < end.column; column++)
        lane.push({ column, row: heights[column]!++ });
      return [{ cells: [...lane, end], isAlternative }];
    }),
  );
  return { boxes, edges, columns: columns.length, rows: Math.max(0, ...heights) };
}
