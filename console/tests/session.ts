// Signing in to the lab's console with a role, and checking what the role may not do.
import { expect, type Page } from "@playwright/test";
import { randomUUID } from "node:crypto";
import type { Method } from "../src/api/client";
import type { Lun, Role, Volume } from "../src/api/types";
import { button, go } from "./browser";
import { csvctl } from "./lab";

let served: Promise<{ url: string; token: string }> | undefined;
const tokens: Partial<Record<Role, string>> = {};

/** Calls the API as root. */
export async function api<T = unknown>(method: Method, at: string, body?: object): Promise<T> {
  return JSON.parse(await csvctl("api", method, at, ...(body ? [JSON.stringify(body)] : [])));
}

/** Enables the console on first use. */
export function serve(): Promise<{ url: string; token: string }> {
  return (served ??= csvctl("--json", "lab", "console").then(JSON.parse));
}

/** Waits for the XFS volume. live.spec.ts creates it, unless a later file runs alone. */
export async function ensureVolume2(): Promise<void> {
  if (!(await api<Volume[]>("GET", "/v1/volumes")).some(({ name }) => name === "Volume2")) {
    const lun = (await api<Lun[]>("GET", "/v1/luns")).find(({ used_by }) => !used_by?.startsWith("volume "))!;
    await api("PUT", "/v1/volumes/Volume2", { lun: lun.device, lun_node: lun.node, fs: "xfs" });
  }
  await expect(() => csvctl("volume", "wait", "Volume2")).toPass({ timeout: 180_000 });
}

export async function signInAs(page: Page, role: Role, to = ""): Promise<void> {
  const { url } = await serve();
  const spec = { name: `${role}-${randomUUID().slice(0, 8)}`, role, valid_days: 1 };
  tokens[role] ??= (await api<{ token: string }>("POST", "/v1/tokens", spec)).token;
  await expect(async () => {
    await page.goto("about:blank");
    await page.goto(`${url}/#token=${tokens[role]}`);
    await expect(page.getByRole("banner")).toContainText(`may ${role}`, { timeout: 15_000 });
  }).toPass();
  await go(page, to);
}

/** Each of these buttons is disabled and names the role that it needs. */
export async function expectDisabled(page: Page, ...names: string[]): Promise<void> {
  for (const name of names) {
    await expect(button(page, name).first()).toBeDisabled();
    await expect(button(page, name).first()).toHaveAccessibleDescription(/needs the role/);
  }
}

/** The API refuses each request, such as `PUT /v1/quorum`, because of the role of the page's user. */
export async function expectForbidden(page: Page, ...requests: string[]): Promise<void> {
  for (const request of requests) {
    const problem = await page.evaluate(async ([method, at]) => {
      const body = method === "GET" ? undefined : "{}";
      return (
        await fetch(`.${at}`, { method, body, headers: { "Content-Type": "application/json" } })
      ).json();
    }, request.split(" "));
    expect(problem, request).toMatchObject({ status: 403, detail: expect.stringContaining("role") });
  }
}
