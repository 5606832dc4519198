// The text of a manifest, typed or read from a file.
import { FileUpload, FormGroup } from "@patternfly/react-core";
import { type ReactNode, useId, useState } from "react";
import { useAttempt } from "../api/attempt";
import { Failure } from "../api/client";
import { bytes } from "../format";
import { LinesField } from "../parts/Fields";
import { Trouble } from "../parts/Loaded";

/** The API's limit for a request. */
const FILE_BYTES_MAX = 128 << 10;

async function readManifest(file: File): Promise<string> {
  const refusal = (why: string): Failure =>
    new Failure(422, `${file.name} ${why}`, "Choose a JSON file that is saved as UTF-8.");
  if (file.size === 0) throw refusal("is empty");
  if (file.size > FILE_BYTES_MAX) throw refusal(`is larger than ${bytes(FILE_BYTES_MAX)}`);
  const text = new TextDecoder().decode(await file.arrayBuffer());
  if (text.includes("{\0")) throw refusal(`is encoded as ${text.includes("{\0\0\0") ? "UTF-32" : "UTF-16"}`);
  if (text.includes("\ufffd")) throw refusal("is not UTF-8; it may be encoded as Windows-1252");
  return text;
}

export function ManifestField({
  value,
  onChange,
}: {
  value: string;
  onChange: (text: string) => void;
}): ReactNode {
  const id = useId();
  const [filename, setFilename] = useState("");
  const { run, failure } = useAttempt();
  // A refused file leaves the text unchanged, because saving an empty text removes the manifest.
  const load = (file?: File): Promise<boolean> =>
    run(async () => {
      onChange(file ? await readManifest(file) : "");
      setFilename(file?.name ?? "");
    });
  return (
    <>
      <FormGroup label="Manifest file" fieldId={`${id}-filename`}>
        <FileUpload
          id={id}
          filename={filename}
          filenameAriaLabel="Manifest file"
          filenamePlaceholder="Choose a file, or type below"
          onFileInputChange={(_, file) => load(file)}
          onClearClick={() => load()}
        />
      </FormGroup>
      {failure && <Trouble problem={failure} />}
      <LinesField
        label="Manifest"
        help='Optional labels, sections, status fields, actions and links, such as {"version": 1, "label": "Web server"}.'
        rows={8}
        value={value}
        onChange={onChange}
      />
    </>
  );
}
