// scripts/pictures.sh creates the labs and runs this.
import { defineConfig } from "@playwright/test";
import tests from "../playwright.config";

export default defineConfig(tests, { testDir: ".", outputDir: "../../target/tmp/console-pictures" });
