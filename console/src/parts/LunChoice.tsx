// Choosing one of the disks of the node that serves the console.
import { Radio } from "@patternfly/react-core";
import type { ReactNode } from "react";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Lun } from "../api/types";
import { bytes } from "../format";
import { Loaded } from "./Loaded";

interface Props {
  chosen?: Lun;
  /** Also offers disks with data, unless they are mounted or known to be a volume. */
  allowsUsed?: boolean;
  onChoose: (lun: Lun) => void;
}

export function LunChoice({ chosen, allowsUsed, onChoose }: Props): ReactNode {
  const polled = usePoll<Lun[]>("/v1/luns", EVERY_MS.rarely);
  const isOffered = ({ used_by }: Lun) => !used_by || (allowsUsed && !/^(\/|volume )/.test(used_by));
  return (
    <Loaded from={polled}>
      {(luns) => (
        <div className="stack" role="radiogroup" aria-label="LUN">
          <p>
            {luns.some(isOffered)
              ? "Choose a LUN that the other nodes see too."
              : "This node sees no suitable LUN. Present one to all nodes, and it appears here."}
          </p>
          {luns.map((lun) => (
            <Radio
              key={lun.device}
              id={lun.device}
              name="lun"
              label={`${lun.device}, ${bytes(lun.size_bytes)}`}
              description={[lun.about, lun.used_by ? `in use: ${lun.used_by}` : "empty"]
                .filter(Boolean)
                .join("; ")}
              isDisabled={!isOffered(lun)}
              isChecked={chosen?.device === lun.device && chosen.node === lun.node}
              onChange={() => onChoose(lun)}
            />
          ))}
        </div>
      )}
    </Loaded>
  );
}
