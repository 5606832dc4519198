// Filling in forms, and confirming dialogs.
import { expect, type Locator, type Page } from "@playwright/test";
import { button, checkAxe, dialog } from "./browser";
import { sentTo } from "./simulation";

export const field = (page: Page, name: string): Locator => page.getByRole("textbox", { name, exact: true });

/** By keyboard, because the notes of earlier tasks may cover the button. */
export async function press(page: Page, ...names: string[]): Promise<void> {
  for (const name of names) {
    await expect(button(page, name)).toBeEnabled();
    await button(page, name).press("Enter");
  }
}

/** Presses a button of the open dialog, which then closes. */
export async function confirm(page: Page, name: string): Promise<void> {
  await dialog(page).getByRole("button", { name, exact: true }).click();
  await expect(dialog(page)).toBeHidden();
}

/** Presses a button of the open dialog, which stays open, shows the reason, and passes axe. */
export async function expectRefusal(page: Page, name: string, reason: string): Promise<void> {
  await dialog(page).getByRole("button", { name, exact: true }).click();
  await expect(dialog(page).getByRole("alert")).toContainText(reason);
  await checkAxe(page);
}

/** Confirms the open dialog, and returns the request that it has sent. */
export const confirmed = (page: Page, verb: string): Promise<unknown[]> =>
  sentTo(page, () => confirm(page, verb));
