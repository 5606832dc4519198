// A line of the API, dressed as the WebSocket that noVNC expects. One read and one write are under way at a
// time, which keeps the bytes in order. A request that fails may have lost bytes, so it ends the line.
import { type Failure, path, request } from "../api/client";
import type { Line, LineData, NewLine } from "../api/types";

const WRITE_BYTES_MAX = 32 << 10;

export class Channel {
  binaryType = "arraybuffer";
  protocol = "";
  readyState: "connecting" | "open" | "closed" = "connecting";
  onopen: (() => void) | null = null;
  onmessage: ((event: { data: ArrayBuffer }) => void) | null = null;
  onclose: ((event: { code: number }) => void) | null = null;
  onerror = null;

  #at?: string;
  #unsent = "";
  #isWriting = false;

  constructor(
    vm: string,
    line: NewLine,
    private onFailure: (failure: Failure) => void,
  ) {
    // A serial line has one user at a time, so a page that is reloaded must not leave its line open.
    addEventListener("pagehide", this.close);
    this.#read(vm, line).catch(this.#fail);
  }

  send(bytes: Uint8Array) {
    for (const byte of bytes) this.#unsent += String.fromCharCode(byte);
    if (!this.#isWriting) this.#write().catch(this.#fail);
  }

  close = () => {
    removeEventListener("pagehide", this.close);
    // A line that cannot be closed ends by itself when nobody reads it.
    if (this.#at) request("DELETE", this.#at).catch(() => {});
    this.#at = undefined;
    if (this.readyState === "closed") return;
    this.readyState = "closed";
    queueMicrotask(() => this.onclose?.({ code: 1000 }));
  };

  #fail = (failure: Failure) => {
    if (this.readyState !== "closed") this.onFailure(failure);
    this.close();
  };

  async #read(vm: string, line: NewLine) {
    const { id } = await request<Line>("POST", path`/v1/vms/${vm}/lines`, line);
    this.#at = path`/v1/lines/${id}`;
    if (this.readyState === "closed") return this.close();
    this.readyState = "open";
    this.onopen?.();
    this.send(new Uint8Array());
    while (this.#at) {
      const { base64 } = await request<LineData>("POST", `${this.#at}/read`);
      if (base64 && this.#at)
        this.onmessage?.({ data: Uint8Array.from(atob(base64), (char) => char.charCodeAt(0)).buffer });
    }
  }

  async #write() {
    this.#isWriting = true;
    while (this.#at && this.#unsent) {
      const data: LineData = { base64: btoa(this.#unsent.slice(0, WRITE_BYTES_MAX)) };
      this.#unsent = this.#unsent.slice(WRITE_BYTES_MAX);
      await request("POST", `${this.#at}/write`, data);
    }
    this.#isWriting = false;
  }
}
