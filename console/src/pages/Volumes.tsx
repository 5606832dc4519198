// All volumes.
import { Button } from "@patternfly/react-core";
import { Page, Panel } from "../parts/Page";
import { VolumeList } from "../parts/VolumeList";

export function Volumes() {
  return (
    <Page
      title="Volumes"
      actions={
        <Button component="a" href="#/new-volume">
          Create a volume
        </Button>
      }
    >
      <Panel>
        <VolumeList hasFilter />
      </Panel>
    </Page>
  );
}
