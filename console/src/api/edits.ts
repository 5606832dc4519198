// An edit sends only what the user has changed, so that it keeps the changes of others.
import { useState } from "react";

/** The value from when the form was opened. A polled one would make another user's change look like this user's. */
export const useInitial = <T>(value: T): T => useState(value)[0];

/** The fields of `edited` that differ from `initial`. Null clears a field. */
export function changedFields<T extends object>(initial: T, edited: T): Partial<T> {
  const text = (value: unknown): string => JSON.stringify(value ?? null);
  const keys = Object.keys({ ...initial, ...edited }) as (keyof T)[];
  const changed = keys.filter((key) => text(initial[key]) !== text(edited[key]));
  return Object.fromEntries(changed.map((key) => [key, edited[key] ?? null])) as Partial<T>;
}
