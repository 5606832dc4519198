// Starts the console, under csv-web or inside Cockpit.
import "@patternfly/react-core/dist/styles/base.css";
import "@xterm/xterm/css/xterm.css";
import { createRoot } from "react-dom/client";
import { inCockpit, loadCockpit } from "./api/cockpit";
import { App } from "./shell/App";
import { followTheme } from "./shell/theme";
import "./style.css";

followTheme();
if (inCockpit) await loadCockpit();
createRoot(document.getElementById("root")!).render(<App />);
