// Screen or serial line of a guest. Nothing connects unasked, since the audit trail records each connection.
import { Button, ToggleGroup, ToggleGroupItem } from "@patternfly/react-core";
import { type KeyboardEvent, useEffect, useRef, useState } from "react";
import type { Failure } from "../api/client";
import { useRefusal } from "../api/role";
import type { LineKind, Vm } from "../api/types";
import { Trouble } from "../parts/Loaded";
import { isActive } from "../vms/devices";
import { Screen } from "./Screen";
import { Serial } from "./Serial";

export function Guest({ vm }: { vm: Vm }) {
  const [kind, setKind] = useState<LineKind>();
  const refusal = useRefusal("operate");
  const choices = useRef<HTMLDivElement>(null);
  const choice = (of: LineKind, text: string) => (
    <ToggleGroupItem
      text={text}
      isDisabled={Boolean(refusal)}
      isSelected={kind === of}
      onChange={() => setKind(kind === of ? undefined : of)}
    />
  );

  // The guest gets Tab too, so the keyboard needs another way out.
  function leaveOnKey(event: KeyboardEvent) {
    if (event.key !== "F2" || !event.shiftKey) return;
    event.stopPropagation();
    choices.current?.querySelector("button")?.focus();
  }

  return (
    <div className="stack" onKeyDownCapture={leaveOnKey}>
      <div className="row" ref={choices}>
        <ToggleGroup aria-label="Connect to">
          {choice("screen", "Screen")}
          {choice("serial", "Serial line")}
        </ToggleGroup>
        <span className="subtle">
          {kind ? "Shift+F2 releases the keyboard from the guest." : (refusal ?? "Choose one to connect.")}
        </span>
      </div>
      {kind && <Connection key={`${kind} ${vm.node}`} vm={vm} kind={kind} />}
    </div>
  );
}

/** A line ends when its guest moves or stops, and is opened again once the guest runs. */
function Connection({ vm, kind }: { vm: Vm; kind: LineKind }) {
  const [failure, setFailure] = useState<Failure>();
  // A line that is open lasts through a migration, but a new one carries nothing before its end.
  const [mayOpen, setMayOpen] = useState(false);
  if (!mayOpen && vm.state !== "moving" && vm.state !== "starting") setMayOpen(true);
  useEffect(() => {
    if (vm.state === "running") setFailure(undefined);
  }, [vm.state]);
  const View = kind === "screen" ? Screen : Serial;

  if (mayOpen && !failure) return <View vm={vm.name} onFailure={setFailure} />;
  if (!failure || !isActive(vm))
    return (
      <p role="status">
        {vm.name} is {vm.state}. The console connects when it runs.
      </p>
    );
  return (
    <>
      <Trouble problem={failure} />
      <div>
        <Button variant="secondary" onClick={() => setFailure(undefined)}>
          Retry
        </Button>
      </div>
    </>
  );
}
