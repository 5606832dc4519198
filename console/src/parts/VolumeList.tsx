// Volumes at a glance: nodes with direct I/O are counted, and the others are named, with their reason.
import { Progress } from "@patternfly/react-core";
import { path } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import type { NodeMode, Volume } from "../api/types";
import { bytes, NOTHING } from "../format";
import { volumeTitle } from "../volumes/names";
import { Empty } from "./Empty";
import { List } from "./List";
import { Loaded } from "./Loaded";
import { State, StateOf } from "./State";

const NAMED_NODES_MAX = 3;

export function VolumeList({ hasFilter }: { hasFilter?: boolean }) {
  const volumes = usePoll<Volume[]>("/v1/volumes", EVERY_MS.modes);
  const textsOf = (volume: Volume) => [
    volumeTitle(volume),
    volume.state,
    volume.coordinator,
    ...volume.modes.map(({ mode }) => mode),
  ];
  return (
    <Loaded from={volumes}>
      {(rows) => (
        <List
          of="volumes"
          rows={rows}
          empty={
            <Empty title="No volumes">
              Present a LUN to all nodes, then <a href="#/new-volume">create a volume</a> on it.
            </Empty>
          }
          keyOf={({ name }) => name}
          textsOf={hasFilter ? textsOf : undefined}
          sortBy={{
            Name: volumeTitle,
            State: (volume) => volume.state,
            Coordinator: (volume) => volume.coordinator,
          }}
          columns={{
            Name: (volume) => <a href={path`#/volumes/${volume.name}`}>{volumeTitle(volume)}</a>,
            State: (volume) => <StateOf it={volume} />,
            Coordinator: ({ coordinator }) => coordinator ?? NOTHING,
            Modes: ({ modes }) => <Modes modes={modes} />,
            Space: (volume) => <Space of={volume} />,
          }}
        />
      )}
    </Loaded>
  );
}

function Modes({ modes }: { modes: NodeMode[] }) {
  const others = modes.filter(({ mode }) => mode !== "direct");
  return (
    <div className="stack tight">
      {others.slice(0, NAMED_NODES_MAX).map(({ node, mode, reason }) => (
        <div key={node}>
          <State is={mode} text={`${node} ${mode}`} /> <span className="subtle">{reason}</span>
        </div>
      ))}
      {others.length > NAMED_NODES_MAX && <div>and {others.length - NAMED_NODES_MAX} more</div>}
      {others.length < modes.length && (
        <div>
          <State is="direct" text={`${modes.length - others.length} of ${modes.length} direct`} />
        </div>
      )}
    </div>
  );
}

export function Space({ of: { name, size_bytes, free_bytes } }: { of: Volume }) {
  if (!size_bytes || free_bytes == null) return NOTHING;
  return (
    <>
      {bytes(free_bytes)} free of {bytes(size_bytes)}
      <Progress
        size="sm"
        measureLocation="none"
        value={100 - (100 * free_bytes) / size_bytes}
        aria-label={`Space used on ${name}`}
      />
    </>
  );
}
