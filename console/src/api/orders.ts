// The orders that were given on this page. They stay in sight while the user goes from page to page.
import { useSyncExternalStore } from "react";
import { type Failure, type Method, request } from "./client";
import { refresh } from "./poll";
import type { Change, Task } from "./types";

/** An order with neither change nor failure waits for its answer. */
export interface Order {
  key: number;
  title: string;
  change?: Change;
  failure?: Failure;
}

let orders: Order[] = [];
let nextKey = 0;
const listeners = new Set<() => void>();

function set(next: Order[]) {
  orders = next;
  listeners.forEach((listener) => listener());
}

function subscribe(listener: () => void) {
  listeners.add(listener);
  return () => void listeners.delete(listener);
}

export const useOrders = () => useSyncExternalStore(subscribe, () => orders);
export const dismiss = (key: number) => set(orders.filter((order) => order.key !== key));
export const dismissAll = () => set([]);

/** Gives an order, and tells whether it was accepted. */
export async function order(title: string, method: Method, at: string, body?: object) {
  const key = nextKey++;
  set([...orders, { key, title }]);
  const outcome = await request<Change>(method, at, body).then(
    (change) => ({ change }),
    (failure: Failure) => ({ failure }),
  );
  set([...orders.filter((order) => order.key !== key), { key, title, ...outcome }]);
  refresh();
  return "change" in outcome;
}

/** Finds the user's tasks again after the page was loaded anew. */
export async function adoptTasks(user: string) {
  for (const task of await request<Task[]>("GET", "/v1/tasks").catch(() => [])) {
    const isKnown = orders.some((order) => order.change?.task?.id === task.id);
    if (task.state === "running" && task.user === user && !isKnown) {
      set([...orders, { key: nextKey++, title: task.title, change: { changed: true, task } }]);
    }
  }
}
