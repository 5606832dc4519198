// Start, stop and move, which groups and virtual machines have in common.
import { Alert, Form } from "@patternfly/react-core";
import { useState } from "react";
import { path } from "../api/client";
import { order, submit } from "../api/orders";
import type { Group, Move, MoveHow, StopHow, Vm, VmStop } from "../api/types";
import { isLibvirt } from "../vms/devices";
import { Choice, Dialog, useTargets } from "./Dialog";
import { Action } from "./Page";
import { Prose } from "./Prose";

const CONSOLE_GROUP = "console";

interface Props {
  kind: "vms" | "groups";
  it: Vm | Group;
}
type DialogProps = Props & { onClose: () => void };

export function WorkloadActions({ kind, it }: Props) {
  const [asked, ask] = useState<"stop" | "move">();
  const isOff = ["stopped", "offline"].includes(it.state);
  const isAway = it.away_at != null;
  const isTemplate = "has_template" in it && it.has_template;
  const canStart = !isAway && !isTemplate && (isOff || ["failed", "partially online"].includes(it.state));
  // A workload that finds no node is off, yet starts by itself later unless it is stopped.
  const canStop = !isOff || ("online" in it ? it.online : it.node != null);
  return (
    <div className="row">
      {canStart && (
        <Action
          verb="Start"
          needs="operate"
          on={it.name}
          onClick={() => order(`Start ${it.name}`, "POST", path`/v1/${kind}/${it.name}/start`)}
        />
      )}
      {!isOff && !isAway && <Action verb="Move" needs="operate" on={it.name} onClick={() => ask("move")} />}
      {canStop && <Action verb="Stop" needs="operate" on={it.name} onClick={() => ask("stop")} />}
      {asked === "move" && <MoveDialog kind={kind} it={it} onClose={() => ask(undefined)} />}
      {asked === "stop" && <StopDialog kind={kind} it={it} onClose={() => ask(undefined)} />}
    </div>
  );
}

function MoveDialog({ kind, it, onClose }: DialogProps) {
  const [to, setTo] = useState("");
  const [how, setHow] = useState<MoveHow>("live");
  const targets = useTargets(it.node);
  const hasVms = !("vms" in it) || it.vms?.length !== 0;
  const body: Move = { to: to || undefined, how: hasVms ? how : undefined };
  return (
    <Dialog
      verb="Move"
      on={it.name}
      onClose={onClose}
      onConfirm={(title) => submit(title, "POST", path`/v1/${kind}/${it.name}/move`, body)}
    >
      <Form>
        <Choice
          label="To node"
          value={to}
          onChange={setTo}
          options={{ "": "Best available node", ...targets }}
        />
        {hasVms && (
          <Choice
            label="Virtual machines"
            value={how}
            onChange={setHow}
            options={{
              live: "Keep running (live migration)",
              quick: "Save and resume",
              shutdown: "Shut down and restart",
            }}
          />
        )}
      </Form>
    </Dialog>
  );
}

function StopDialog({ kind, it, onClose }: DialogProps) {
  const [how, setHow] = useState<StopHow | "">("");
  const canSave = "cpus" in it && !isLibvirt(it);
  const body: VmStop | undefined = how ? { how } : undefined;
  return (
    <Dialog
      verb="Stop"
      on={it.name}
      isDanger
      onClose={onClose}
      onConfirm={(title) => submit(title, "POST", path`/v1/${kind}/${it.name}/stop`, body)}
    >
      <p>{it.name} stays off until it is started again.</p>
      {kind === "groups" && it.name === CONSOLE_GROUP && (
        <Alert variant="warning" isInline component="p" title="This group has the console's address">
          <Prose text="Browsers and API clients lose their connection. To start it again, open the console at a node's own address, or run `csvctl group online console`." />
        </Alert>
      )}
      {kind === "vms" && (
        <Form>
          <Choice<string>
            label="How"
            value={how}
            onChange={(to) => setHow(to as StopHow | "")}
            options={{
              "": "As configured for this VM",
              ...(canSave && { save: "Save its memory to a file" }),
              kill: "Power off; unsaved data is lost",
            }}
          />
        </Form>
      )}
    </Dialog>
  );
}
