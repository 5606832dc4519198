// Inside Cockpit, requests go through its bridge to csvd's socket, as root.

const SOCKET = "/run/csv/api.http";

interface Pending {
  then(
    done: (text: string) => void,
    failed: (error: { status?: number; problem?: string }, text?: string) => void,
  ): void;
  close(problem: string): void;
}

declare const cockpit: {
  hidden: boolean;
  http(options: object): { request(options: object): Pending };
};

export const inCockpit = /\/cockpit(\+[^/]*)?\//.test(location.pathname);

/** Cockpit keeps the pages that it does not show, and the browser takes them for visible. */
export const isHidden = () => document.hidden || (inCockpit && cockpit.hidden);

export function loadCockpit() {
  return new Promise((onload, onerror) =>
    document.head.append(
      Object.assign(document.createElement("script"), { src: "../base1/cockpit.js", onload, onerror }),
    ),
  );
}

export function fetchByCockpit(path: string, { method, headers, body, signal }: RequestInit) {
  return new Promise<Response>((resolve, reject) => {
    const pending = cockpit
      .http({ unix: SOCKET, superuser: "require" })
      .request({ method, path, headers, body: body ?? "" });
    signal?.addEventListener("abort", () => pending.close("timeout"));
    pending.then(
      (text) => resolve(new Response(text)),
      (error, text) => {
        if (error.status) return resolve(new Response(text, { status: error.status }));
        if (error.problem !== "access-denied") return reject(error);
        const problem = {
          detail: "only root can send requests to csvd",
          next: "Turn on administrative access in Cockpit.",
        };
        resolve(new Response(JSON.stringify(problem), { status: 403 }));
      },
    );
  });
}
