// A certificate or key, pasted or read from a file.
import { FileUpload, FormGroup } from "@patternfly/react-core";
import { type ReactNode, useId, useState } from "react";
import { useAttempt } from "../api/attempt";
import { Failure } from "../api/client";
import { bytes } from "../format";
import type { FieldProps } from "../parts/Fields";
import { Trouble } from "../parts/Loaded";

const FILE_BYTES_MAX = 60 << 10;

async function readPem(file: File): Promise<string> {
  const refusal = (why: string) =>
    new Failure(422, `${file.name} ${why}`, "Choose a PEM file in UTF-8 or ASCII.");
  if (file.size > FILE_BYTES_MAX) throw refusal(`is larger than ${bytes(FILE_BYTES_MAX)}`);
  const text = new TextDecoder().decode(await file.arrayBuffer());
  if (text.includes("-----BEGIN")) return text;
  if (text.includes("-\0\0\0-")) throw refusal("is encoded as UTF-32");
  throw refusal(text.includes("-\0-\0") ? "is encoded as UTF-16" : "is not in PEM format");
}

export function PemField({ label, value, onChange }: FieldProps<string>): ReactNode {
  const id = useId();
  const [filename, setFilename] = useState("");
  const { run, failure } = useAttempt();
  const load = (file?: File) =>
    run(async () => {
      setFilename(file?.name ?? "");
      onChange("");
      if (file) onChange(await readPem(file));
    });
  return (
    <FormGroup label={label} fieldId={id}>
      <FileUpload
        id={id}
        type="text"
        aria-label={label}
        value={value}
        filename={filename}
        filenamePlaceholder="Choose a file, or paste below"
        allowEditingUploadedText
        onFileInputChange={(_, file) => load(file)}
        onTextChange={(_, text) => onChange(text)}
        onClearClick={() => load()}
      />
      {failure && <Trouble problem={failure} />}
    </FormGroup>
  );
}
