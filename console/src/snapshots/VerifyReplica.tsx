// The dialog that compares a snapshot with its replica.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { submit } from "../api/orders";
import { CONTROLS } from "../api/remedies";
import { wholeNumber } from "../forms/numbers";
import { Dialog, type Opened } from "../parts/Dialog";
import { TextField } from "../parts/Fields";
import { selecting, type SnapshotSet } from "./sets";

export function VerifyReplica({ set, ...opened }: Opened & { set: SnapshotSet }): ReactNode {
  const [to, setTo] = useState("");
  const [rate, setRate] = useState("100");
  const verify = (title: string): Promise<unknown> =>
    submit(title, "POST", path`/v1/snapshots/${set.name}/verify` + selecting(set), {
      to: to.trim() || undefined,
      mibps: wholeNumber("Rate", rate),
    });
  return (
    <Dialog {...opened} onConfirm={verify}>
      <p>Both copies are read completely. A difference raises an alert.</p>
      <Form>
        <TextField
          label={CONTROLS["choose-copy"]}
          help="VOLUME or HOST:VOLUME. Leave it empty for the replica of its schedule."
          value={to}
          onChange={setTo}
        />
        <TextField label="Rate" help="In MiB/s; 0 is no limit." value={rate} onChange={setRate} />
      </Form>
    </Dialog>
  );
}
