// The TLS certificate of the API and the console.
import { Form } from "@patternfly/react-core";
import { type ReactNode, useState } from "react";
import { dateTime, NOTHING } from "../format";
import { Choice, Dialog, DialogAction, type Opened } from "../parts/Dialog";
import { TextField } from "../parts/Fields";
import { Action, Facts, Panel } from "../parts/Page";
import { download } from "./download";
import { PemField } from "./PemField";
import { putWeb, type Web } from "./webSettings";

export function Certificate({ web }: { web: Web }): ReactNode {
  return (
    <Panel
      title="Certificate"
      actions={
        <>
          <DialogAction
            verb="Replace"
            on="the certificate"
            dialog={(opened) => <CertificateDialog {...opened} web={web} />}
          />
          {web.certificate_pem && (
            <Action
              verb="Download"
              on="the certificate"
              onClick={() => download("cluster.pem", web.certificate_pem)}
            />
          )}
        </>
      }
    >
      <Facts
        of={{
          "SHA-256 fingerprint": web.certificate_sha256 || NOTHING,
          Expires: dateTime(web.certificate_ends_unix_ms),
        }}
      />
    </Panel>
  );
}

function CertificateDialog({ web, ...opened }: Opened & { web: Web }): ReactNode {
  const [source, setSource] = useState<"own" | "generated">("own");
  const [chain, setChain] = useState("");
  const [key, setKey] = useState("");
  const [names, setNames] = useState(web.names?.join(", ") ?? "");
  const spec =
    source === "own"
      ? { certificate: { chain_pem: chain, key_pem: key } }
      : { names: names.split(/[\s,;]+/).filter(Boolean), new_key: true };
  return (
    <Dialog
      {...opened}
      isDisabled={source === "own" && !(chain && key)}
      onConfirm={(title) => putWeb(title, spec)}
    >
      <p>If your browser does not trust the new certificate, reload the page and accept it.</p>
      <Form>
        <Choice
          label="Source"
          value={source}
          onChange={setSource}
          options={{ own: "Your own certificate", generated: "Self-signed by the cluster" }}
        />
        {source === "own" ? (
          <>
            <PemField label="Certificate chain" value={chain} onChange={setChain} />
            <PemField label="Private key" value={key} onChange={setKey} />
          </>
        ) : (
          <TextField
            label="DNS names"
            help="List every name of the cluster, separated by commas. The nodes and the cluster address are always included."
            value={names}
            onChange={setNames}
          />
        )}
      </Form>
    </Dialog>
  );
}
