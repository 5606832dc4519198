// The cluster-wide settings.
import { Button, Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { path } from "../api/client";
import { submit } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas } from "../api/types";
import { Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { TextField } from "../parts/Fields";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { Panel } from "../parts/Page";
import { Prose } from "../parts/Prose";
import { State } from "../parts/State";

type Setting = Schemas["Setting"];

export function Settings(): ReactNode {
  const settings = usePoll<Setting[]>("/v1/settings", EVERY_MS.rarely);
  const mark = (setting: Setting): string => (setting.value === setting.default ? "" : "changed");
  return (
    <Panel>
      <Loaded from={settings}>
        {(rows) => (
          <List
            of="settings"
            rows={rows}
            keyOf={({ name }) => name}
            textsOf={(setting) => [setting.name, setting.help, mark(setting)]}
            columns={{
              Name: ({ name }) => name,
              Value: (setting) => (
                <span className="unbroken">
                  {setting.value} {setting.unit} {mark(setting) && <State is={mark(setting)} />}
                </span>
              ),
              Description: ({ help }) => <Prose text={help} />,
              Actions: (setting) => (
                <DialogAction
                  verb="Change"
                  on={setting.name}
                  needs="administer"
                  dialog={(opened) => <SettingDialog {...opened} setting={setting} />}
                />
              ),
            }}
          />
        )}
      </Loaded>
    </Panel>
  );
}

function SettingDialog({ setting, ...opened }: Opened & { setting: Setting }): ReactNode {
  const [value, setValue] = useState(setting.value);
  return (
    <Dialog
      {...opened}
      onConfirm={(title) => submit(title, "PUT", path`/v1/settings/${setting.name}`, { value })}
    >
      <Prose text={setting.help} />
      <Form>
        <TextField
          label="Value"
          value={value}
          onChange={setValue}
          help={`Valid values: ${setting.takes}.${setting.unit === "ms" ? " You can add a unit, as in 30s or 90min." : ""}`}
        />
      </Form>
      <div>
        <Button variant="link" isInline onClick={() => setValue(setting.default)}>
          Use the default ({setting.default})
        </Button>
      </div>
    </Dialog>
  );
}
