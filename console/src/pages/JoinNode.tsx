// Joining a node by steps. The new machine asks to join; the console makes its token and watches it arrive.
import { Alert, ClipboardCopy, Content, Form, Wizard, WizardStep } from "@patternfly/react-core";
import { useState } from "react";
import { type Failure, request } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import type { JoinToken, Node } from "../api/types";
import { TextField } from "../parts/Fields";
import { Trouble } from "../parts/Loaded";
import { Page, Panel } from "../parts/Page";
import { RoleButton } from "../parts/Role";

export function JoinNode() {
  const nodes = usePoll<Node[]>("/v1/nodes", EVERY_MS.list).data;
  const [before, setBefore] = useState<string[]>();
  const [token, setToken] = useState<JoinToken>();
  const [failure, setFailure] = useState<Failure>();
  const [lifetime, setLifetime] = useState("1h");
  const [uses, setUses] = useState("1");
  if (nodes && !before) setBefore(nodes.map(({ name }) => name));
  const newcomer = nodes?.find(({ name }) => before && !before.includes(name));
  const makeToken = () =>
    request<JoinToken>("POST", "/v1/join-tokens", { valid_s: lifetime, uses: Number(uses) }).then(
      setToken,
      setFailure,
    );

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
              <p>A token lets a host join the cluster. Protect it like the root password.</p>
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
                <Form isWidthLimited>
                  <TextField label="Valid for" value={lifetime} onChange={setLifetime} />
                  <TextField label="Number of hosts" type="number" value={uses} onChange={setUses} />
                  <div>
                    <RoleButton needs="administer" variant="secondary" onClick={makeToken}>
                      Create a token
                    </RoleButton>
                  </div>
                </Form>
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
