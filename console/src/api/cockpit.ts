// Inside Cockpit, requests go through its bridge to csvd's socket, as root.

const CSVD = { unix: "/run/csv/api.http", superuser: "require" };

interface Pending {
  then(
    done: (reply: BodyInit) => void,
    failed: (error: { status?: number; problem?: string }, reply?: BodyInit) => void,
  ): void;
  close(problem: string): void;
}

declare const cockpit: {
  hidden: boolean;
  transport: { host: string; csrf_token: string; uri(suffix: string): string };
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

/** A URL from which the browser saves the reply to a GET, without holding it in memory. */
export function downloadByCockpit(path: string, name: string): string {
  const { transport } = cockpit;
  const external = {
    "content-type": "application/octet-stream",
    "content-disposition": `attachment; filename*=UTF-8''${encodeURIComponent(name).replaceAll("'", "%27")}`,
  };
  const channel = {
    ...CSVD,
    host: transport.host,
    payload: "http-stream2",
    binary: "raw",
    method: "GET",
    path,
    external,
  };
  return `${new URL(transport.uri(`channel/${transport.csrf_token}`)).pathname}?${btoa(JSON.stringify(channel))}`;
}

export function fetchByCockpit(path: string, { method, headers, body, signal }: RequestInit) {
  return new Promise<Response>((resolve, reject) => {
    const pending = cockpit
      .http({ ...CSVD, ...(body instanceof Uint8Array && { binary: true }) })
      .request({ method, path, headers, body: body ?? "" });
    signal?.addEventListener("abort", () => pending.close("timeout"));
    pending.then(
      (reply) => resolve(new Response(reply)),
      (error, reply) => {
        if (error.status) return resolve(new Response(reply, { status: error.status }));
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
