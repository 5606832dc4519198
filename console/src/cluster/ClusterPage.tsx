// The configuration of the cluster as a whole. Each tab has its own address.
import type { ReactNode } from "react";
import { Page } from "../parts/Page";
import { Restricted } from "../parts/Role";
import { Tabbed } from "../parts/Tabbed";
import { General } from "./General";
import { Networks } from "./Networks";
import { QuorumTab } from "./Quorum";
import { Recipients } from "./Recipients";
import { Roles } from "./Roles";
import { Settings } from "./Settings";
import { Tokens } from "./Tokens";
import { WebTab } from "./Web";

export function ClusterPage({ name }: { name?: string }): ReactNode {
  return (
    <Page title="Cluster">
      <Tabbed
        label="Cluster configuration"
        selected={name}
        onSelect={(key) => location.assign(`#/cluster/${key}`)}
        tabs={{
          General: <General />,
          Quorum: <QuorumTab />,
          Networks: <Networks />,
          Settings: <Settings />,
          Alerts: (
            <Restricted needs="administer">
              <Recipients />
            </Restricted>
          ),
          Access: (
            <Restricted needs="administer">
              <Roles />
              <Tokens />
            </Restricted>
          ),
          Web: (
            <Restricted needs="administer">
              <WebTab />
            </Restricted>
          ),
        }}
      />
    </Page>
  );
}
