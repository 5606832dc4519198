// Has the browser save a file of a volume.
import { type Failure, path, query, readOnce } from "../api/client";
import { downloadByCockpit, inCockpit } from "../api/cockpit";
import { reportFailure } from "../api/orders";
import { refresh } from "../api/poll";
import { join } from "./paths";

const WRONG_RANGE = 416;

export async function download(volume: string, directory: string, name: string): Promise<void> {
  const at = path`/v1/volumes/${volume}/files/content` + query({ path: join(directory, name) });
  // A browser does not show why a download fails. An empty range is refused only after the file has been opened.
  const failure = await readOnce(at, { Range: "bytes=-0" }).then(
    () => undefined,
    (failure: Failure) => failure,
  );
  if (failure && failure.status !== WRONG_RANGE) {
    reportFailure(`Download ${name}`, failure);
    refresh();
    return;
  }
  const href = inCockpit ? downloadByCockpit(at, name) : `.${at}`;
  Object.assign(document.createElement("a"), { href, download: name }).click();
}
