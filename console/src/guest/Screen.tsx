// A guest's screen, by noVNC.
import RFB from "@novnc/novnc";
import { Button, TextInput } from "@patternfly/react-core";
import { useEffect, useRef, useState } from "react";
import { Failure } from "../api/client";
import { Channel } from "./channel";

export function Screen({ vm, onFailure }: { vm: string; onFailure: (failure: Failure) => void }) {
  const place = useRef<HTMLDivElement>(null);
  const client = useRef<RFB>(null);
  const [state, setState] = useState<"connecting" | "locked" | "connected">("connecting");
  const [password, setPassword] = useState("");

  useEffect(() => {
    // noVNC reports a disconnect after every failure and on leaving. Only the first failure has the reason.
    let hasEnded = false;
    const fail = (failure: Failure) => {
      if (!hasEnded) onFailure(failure);
      hasEnded = true;
    };
    const channel = new Channel(vm, { kind: "screen" }, fail);
    const rfb = (client.current = new RFB(place.current!, channel));
    const on = (event: string, listener: () => void) => rfb.addEventListener(event, listener);
    rfb.scaleViewport = true;
    on("connect", () => setState("connected"));
    on("credentialsrequired", () => setState("locked"));
    on("securityfailure", () =>
      fail(new Failure(403, "the screen rejected this password", "Enter the VM's `vnc_password`.")),
    );
    on("disconnect", () => fail(new Failure(0, "the connection to the screen was closed", "Connect again.")));
    return () => {
      hasEnded = true;
      channel.close();
    };
  }, [vm, onFailure]);

  return (
    <>
      {state === "locked" ? (
        <form
          className="row"
          onSubmit={(event) => {
            event.preventDefault();
            client.current?.sendCredentials({ password });
          }}
        >
          <label htmlFor="screen-password">Screen password</label>
          <div>
            <TextInput
              id="screen-password"
              type="password"
              autoComplete="off"
              value={password}
              onChange={(_, text) => setPassword(text)}
            />
          </div>
          <Button type="submit">Unlock</Button>
        </form>
      ) : (
        <div className="row">
          <Button
            variant="secondary"
            size="sm"
            isDisabled={state !== "connected"}
            onClick={() => client.current?.focus()}
          >
            Type into the guest
          </Button>
          <Button
            variant="secondary"
            size="sm"
            isDisabled={state !== "connected"}
            onClick={() => client.current?.sendCtrlAltDel()}
          >
            Send Ctrl+Alt+Del
          </Button>
        </div>
      )}
      <div ref={place} className="screen" role="application" aria-label={`Screen of ${vm}`} />
    </>
  );
}
