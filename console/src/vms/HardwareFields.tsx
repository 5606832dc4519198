// The most used properties of a built-in VM, for the wizard and the edit dialog.
import type { ReactNode } from "react";
import { CheckField, TextField } from "../parts/Fields";
import type { Properties } from "./devices";

interface Props {
  values: Record<string, string | null>;
  onChange: (edits: Properties) => void;
  /** The value of `vnc` that turns the screen on. */
  screen?: string;
}

export const hasScreen = (vnc?: string | null): boolean => Boolean(vnc) && vnc !== "none";

export function HardwareFields({ values, onChange, screen = "socket" }: Props): ReactNode {
  return (
    <>
      <TextField label="CPUs" isRequired value={values.cpus ?? ""} onChange={(cpus) => onChange({ cpus })} />
      <TextField
        label="Memory"
        isRequired
        help="Such as 4G. A number alone means MiB."
        value={values.memory_mib ?? ""}
        onChange={(memory_mib) => onChange({ memory_mib })}
      />
      <CheckField
        label="Screen"
        help="Shown in this console."
        value={hasScreen(values.vnc)}
        onChange={(isOn) => onChange({ vnc: isOn ? screen : "none" })}
      />
      <CheckField
        label="Guest agent"
        help="If the guest runs qemu-guest-agent, it reports its addresses, and it is restarted when the agent stops responding."
        value={values.guest_agent === "true"}
        onChange={(isOn) => onChange({ guest_agent: String(isOn) })}
      />
    </>
  );
}
