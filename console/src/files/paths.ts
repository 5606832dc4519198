// Paths on a volume. They are relative to its root, which is the empty path.

export const join = (directory: string, name: string): string => (directory ? `${directory}/${name}` : name);
export const parentOf = (file: string): string => file.split("/").slice(0, -1).join("/");
