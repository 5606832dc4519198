// One volume: the mode of every node and its reason, its history and its space.
import { path } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import type { NodeMode, Volume } from "../api/types";
import { Files } from "../files/Files";
import { dateTime, NOTHING, sentence } from "../format";
import { VolumeHistory } from "../history/History";
import { SpaceUsage } from "../history/SpaceUsage";
import { EventList } from "../parts/EventList";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Facts, Page, Panel } from "../parts/Page";
import { Restricted } from "../parts/Role";
import { State, StateOf } from "../parts/State";
import { Tabbed } from "../parts/Tabbed";
import { VolumeActions } from "../parts/VolumeActions";
import { Space } from "../parts/VolumeList";
import { usePlace } from "../shell/address";
import { Diagnostics } from "../volumes/Diagnostics";
import { Locks } from "../volumes/Locks";
import { Maintenance } from "../volumes/Maintenance";
import { volumeTitle } from "../volumes/names";
import { OldPaths } from "../volumes/OldPaths";
import { TRANSPORTS } from "../volumes/SettingsDialog";
import { Subvolumes } from "../volumes/Subvolumes";

const WAYS: Record<string, string> = {
  direct: "Directly to the LUN",
  "block-redirected": "Over the network, to the coordinator's path",
  "fs-redirected": "Over the network, through the coordinator's file system",
  paused: "Reads and writes wait",
};

export function VolumePage({ name }: { name: string }) {
  const [[tab], setTab] = usePlace();
  const polled = usePoll<Volume>(path`/v1/volumes/${name}`, EVERY_MS.modes);
  return (
    <Page
      title={polled.data ? volumeTitle(polled.data) : name}
      actions={polled.data && <VolumeActions volume={polled.data} />}
    >
      <Loaded from={polled}>
        {(volume) => (
          <>
            <Panel>
              <Facts
                of={{
                  State: <StateOf it={volume} />,
                  Coordinator: volume.coordinator ?? NOTHING,
                  "Preferred owners": volume.preferred.join(", ") || NOTHING,
                  Path: volume.path,
                  "File system": volume.fs,
                  Transport: TRANSPORTS[volume.control],
                  Space: <Space of={volume} />,
                }}
              />
            </Panel>
            <OldPaths volume={volume} />
            <Tabbed
              label="Volume details"
              selected={tab}
              onSelect={setTab}
              tabs={{
                Status: <Status volume={volume} />,
                Files: <Files volume={volume.name} root={volume.path} />,
                Space: <SpaceUsage title="What takes the space" volumes={[volume]} />,
                Subvolumes: <Subvolumes volume={volume} />,
                Locks: (
                  <Restricted needs="administer">
                    <Locks name={volume.name} />
                  </Restricted>
                ),
                Maintenance: <Maintenance volume={volume} />,
                Diagnostics: <Diagnostics volume={volume} />,
              }}
            />
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Status({ volume }: { volume: Volume }) {
  return (
    <>
      <Panel title="I/O mode per node">
        <Modes modes={volume.modes} />
      </Panel>
      <VolumeHistory volume={volume} />
      <Panel title="Latest events">
        <EventList limit={5} subject={volume.name} />
      </Panel>
    </>
  );
}

function Modes({ modes }: { modes: NodeMode[] }) {
  const troubledFirst = [...modes].sort((a, b) => Number(a.mode === "direct") - Number(b.mode === "direct"));
  return (
    <List
      of="nodes"
      rows={troubledFirst}
      keyOf={({ node }) => node}
      columns={{
        Node: ({ node }) => node,
        Mode: ({ mode }) => <State is={mode} />,
        Reason: ({ reason }) => sentence(reason) || NOTHING,
        "Data path": ({ mode }) => WAYS[mode] ?? NOTHING,
        Since: ({ since_unix_ms }) => dateTime(since_unix_ms),
      }}
    />
  );
}
