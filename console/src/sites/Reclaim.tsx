// Takes VMs back from the other site, without what they have written there.
import { Alert, Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { submit } from "../api/orders";
import type { Schemas, Site } from "../api/types";
import { VmPicker } from "../forms/VmPicker";
import { Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { someOf } from "../vms/names";
import { namesAt, RECLAIMABLE } from "./places";

interface Props {
  site: Site;
  /** Those that are selected at first. */
  vms: string[];
}

export function ReclaimAction({ on, ...props }: Props & { on: string }): ReactNode {
  return (
    <DialogAction
      verb="Reclaim"
      on={on}
      needs="administer"
      isDanger
      dialog={(opened) => <Reclaim {...opened} {...props} />}
    />
  );
}

function Reclaim({ site, vms, ...opened }: Opened & Props): ReactNode {
  const [picked, setPicked] = useState(vms);
  const offered = namesAt(site, ...RECLAIMABLE);
  const body: Schemas["SiteReclaim"] = { vms: offered.filter((vm) => picked.includes(vm)) };
  return (
    <Dialog
      {...opened}
      isDanger
      isDisabled={body.vms.length === 0}
      onConfirm={(title) => submit(title, "POST", "/v1/site-reclaims", body)}
    >
      <p>
        The VMs can start here again, from their old disks. The other site turns its copies off. If it cannot
        be reached, stop them there before you start these.
      </p>
      <Form>
        <VmPicker label="VMs" vms={offered} value={picked} onChange={setPicked} />
      </Form>
      <Alert
        variant="warning"
        isInline
        component="p"
        title={`All writes and edits at the other site are lost for ${someOf(body.vms) || "the VMs that you select"}`}
      >
        To keep them, fail back at that site instead.
      </Alert>
    </Dialog>
  );
}
