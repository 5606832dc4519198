// Joining a node by steps. The new machine asks to join; the console makes its token and watches it arrive.
import { Alert, Button, ClipboardCopy, Content, Wizard, WizardStep } from "@patternfly/react-core";
import { useState } from "react";
import { type Failure, request } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import type { JoinToken, Node } from "../api/types";
import { Trouble } from "../parts/Loaded";
import { Page, Panel } from "../parts/Page";

export function JoinNode() {
  const nodes = usePoll<Node[]>("/v1/nodes", EVERY_MS.list).data;
  const [before, setBefore] = useState<string[]>();
  const [token, setToken] = useState<JoinToken>();
  const [failure, setFailure] = useState<Failure>();
  if (nodes && !before) setBefore(nodes.map(({ name }) => name));
  const newcomer = nodes?.find(({ name }) => before && !before.includes(name));
  const makeToken = () => request<JoinToken>("POST", "/v1/join-tokens").then(setToken, setFailure);

  return (
    <Page title="Join a node">
      <Panel>
        <Wizard
          navAriaLabel="Steps"
          shouldFocusContent
          onClose={() => location.assign("#/nodes")}
          onSave={() => location.assign("#/validation")}
        >
          <WizardStep id="prepare" name="Prepare">
            <Content>
              <p>On the new host:</p>
              <ol>
                <li>Install the same version of the csvfs package as on the other nodes.</li>
                <li>Set the host name, which becomes its name in the cluster.</li>
                <li>
                  Connect it to the LUNs; for iSCSI, with <code>csvctl host setup iscsi PORTAL</code>.
                </li>
              </ol>
            </Content>
          </WizardStep>
          <WizardStep id="join" name="Join" footer={{ isNextDisabled: !token }}>
            <div className="stack">
              <p>A token lets one host join within an hour. Protect it like the root password.</p>
              {token ? (
                <>
                  <p>Run this on the new host, as root:</p>
                  <ClipboardCopy
                    isReadOnly
                    isCode
                    textAriaLabel="Command"
                  >{`csvctl cluster join ${token.join_token}`}</ClipboardCopy>
                </>
              ) : (
                <div>
                  <Button variant="secondary" onClick={makeToken}>
                    Create a token
                  </Button>
                </div>
              )}
              {failure && !token && <Trouble problem={failure} />}
            </div>
          </WizardStep>
          <WizardStep
            id="check"
            name="Check"
            isDisabled={!token}
            footer={{ nextButtonText: "Go to validation", isNextDisabled: !newcomer }}
          >
            <Alert
              isInline
              isLiveRegion
              component="p"
              variant={newcomer?.state === "up" ? "success" : "info"}
              title={
                newcomer
                  ? `${newcomer.name} is in the cluster, and is ${newcomer.state}`
                  : "Waiting for the new node"
              }
            />
          </WizardStep>
        </Wizard>
      </Panel>
    </Page>
  );
}
