// The part of the address behind `#`: a section, an object, and a place on the object's page.
import { useState, useSyncExternalStore } from "react";

function subscribe(listener: () => void): () => void {
  addEventListener("hashchange", listener);
  return () => removeEventListener("hashchange", listener);
}

export const useHash = (): string => useSyncExternalStore(subscribe, () => location.hash);

/** Such as `#/volumes/Volume1`. */
export const pageOf = (hash: string): string => hash.split("/").slice(0, 3).join("/");

/** The names behind the page, such as a tab and a directory, and a function that replaces them. */
export function usePlace(): [string[], (...names: string[]) => void] {
  const hash = useHash();
  const go = (...names: string[]): void =>
    location.assign([pageOf(hash), ...names.filter(Boolean).map(encodeURIComponent)].join("/"));
  try {
    return [hash.split("/").slice(3).map(decodeURIComponent), go];
  } catch {
    return [[], go];
  }
}

/** A choice that is stored in the browser's history entry, so that it survives Back and a reload. */
export function useRemembered<T extends string>(key: string, initial: T): [T, (value: T) => void] {
  const [value, setValue] = useState<T>(history.state?.[key] ?? initial);
  function remember(to: T): void {
    history.replaceState({ ...history.state, [key]: to }, "");
    setValue(to);
  }
  return [value, remember];
}
