// A guest's serial line, by xterm.js. A serial line cannot tell the guest a size, so it stays at 80 by 24.
import { Terminal } from "@xterm/xterm";
import { useEffect, useRef } from "react";
import type { Failure } from "../api/client";
import { Channel } from "./channel";

export function Serial({ vm, onFailure }: { vm: string; onFailure: (failure: Failure) => void }) {
  const place = useRef<HTMLDivElement>(null);
  useEffect(() => {
    const terminal = new Terminal({ screenReaderMode: true, fontFamily: "monospace", fontSize: 14 });
    const channel = new Channel(vm, { kind: "serial" }, onFailure);
    terminal.open(place.current!);
    terminal.onData((text) => channel.send(new TextEncoder().encode(text)));
    channel.onmessage = ({ data }) => terminal.write(new Uint8Array(data));
    return () => {
      channel.close();
      terminal.dispose();
    };
  }, [vm, onFailure]);
  return <div ref={place} className="serial" role="group" aria-label={`Serial line of ${vm}`} />;
}
