// tests/services/console.rs makes the lab and runs this. Deadlines are long, since other labs share the processors.
import { defineConfig } from "@playwright/test";

export default defineConfig({
  testDir: "tests",
  // These workflows take several minutes; `make test-console` runs them.
  testIgnore: process.env.CSV_TEST_FULL
    ? []
    : /\/(cluster|directories|files|groups|outages|resource|simulated|snapshots|vm-devices|vm-lifecycle|vms|whole-shutdown)\.spec\.ts$/,
  outputDir: "../target/tmp/console-tests",
  reporter: "list",
  workers: 1,
  maxFailures: 1,
  globalTimeout: process.env.CSV_TEST_FULL ? 2_400_000 : 1_300_000,
  timeout: 400_000,
  expect: { timeout: 90_000 },
  use: {
    launchOptions: { executablePath: "/usr/bin/chromium", args: ["--disable-gpu"] },
    ignoreHTTPSErrors: true,
    viewport: { width: 1600, height: 900 },
    locale: "en-GB",
    contextOptions: { reducedMotion: "reduce" },
    actionTimeout: 90_000,
    screenshot: "only-on-failure",
  },
});
