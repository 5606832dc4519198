// What the scenes do with a page again and again.
import { AxeBuilder } from "@axe-core/playwright";
import { test as base, expect, type Page } from "@playwright/test";

/** A scene also fails when the page throws, or breaks its content security policy. */
export const test = base.extend({
  page: async ({ page }, use) => {
    const errors: string[] = [];
    page.on("pageerror", (error) => errors.push(error.message));
    page.on(
      "console",
      (message) => /Content Security Policy/.test(message.text()) && errors.push(message.text()),
    );
    await use(page);
    expect(errors).toEqual([]);
  },
});

export const button = (page: Page, name: string) => page.getByRole("button", { name, exact: true });
export const dialog = (page: Page) => page.getByRole("dialog");
export const tab = (page: Page, name: string) => page.getByRole("tab", { name, exact: true });
export const heading = (page: Page) => page.getByRole("heading", { level: 1 });
export const orders = (page: Page) => page.getByRole("region", { name: "Tasks" });
export const row = (page: Page, table: string, text: string | RegExp) =>
  page.getByRole("table", { name: table }).getByRole("row").filter({ hasText: text }).first();
/** The figure on a tile of the overview. */
export const tile = (page: Page, text: string) => page.locator(`.figure:has(+ a:text-is("${text}"))`);
export const fact = (page: Page, name: string) => page.locator(`dt:text-is("${name}") + dd`);
export const go = (page: Page, to: string) => page.evaluate((to) => location.assign(`#/${to}`), to);

/** Prints how long something took. A busy machine decides that too, so it is not asserted. */
export async function timed(what: string, work: () => Promise<unknown>) {
  const begun = Date.now();
  await work();
  console.log(`${what}: ${Date.now() - begun} ms`);
}

async function violations(page: Page, within = "html"): Promise<string[]> {
  const axe = new AxeBuilder({ page })
    .setLegacyMode()
    .options({ resultTypes: ["violations"], preload: false });
  const found = await axe.include(within).analyze();
  return found.violations.flatMap(({ id, nodes }) => nodes.map(({ html }) => `${id}: ${html}`));
}

/** One run of axe, on the open dialog if there is one. */
export async function checkAxe(page: Page): Promise<void> {
  await expect(page.getByLabel("Loading")).toHaveCount(0);
  const within = (await dialog(page).count()) ? "[role=dialog]" : undefined;
  await expect.poll(() => violations(page, within)).toEqual([]);
}

/**
 * Axe finds nothing and nothing sticks out, dark at 400 pixels and light at 1,600.
 * Only `make test-console` repeats axe for the dark layout.
 */
export async function checkAccess(page: Page) {
  await expect(page.getByLabel("Loading")).toHaveCount(0);
  for (const [colorScheme, width] of [
    ["dark", 400],
    ["light", 1600],
  ] as const) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 900 });
    // The page lives, and axe may catch it between two states.
    await expect(async () => {
      if (colorScheme === "light" || process.env.CSV_TEST_FULL)
        expect(await violations(page), colorScheme).toEqual([]);
      expect(await page.evaluate(() => document.documentElement.scrollWidth)).toBeLessThanOrEqual(width);
    }).toPass({ timeout: test.info().timeout / 4 });
  }
}
