// Selects files and queues them for upload into a directory.
import { type ReactNode, useRef } from "react";
import { useAttempt } from "../api/attempt";
import { Trouble } from "../parts/Loaded";
import { RoleButton } from "../parts/Role";
import { join } from "./paths";
import { enqueue } from "./transfers";

interface Props {
  volume: string;
  directory: string;
  /** Gets the path on the volume. With it, only one file can be selected. */
  onDone?: (target: string) => void;
}

export function UploadButton({ volume, directory, onDone }: Props): ReactNode {
  const input = useRef<HTMLInputElement>(null);
  const { run, failure } = useAttempt();
  function start(from: HTMLInputElement): void {
    const jobs = Array.from(from.files ?? [], (file) => {
      const target = join(directory, file.name);
      return { volume, target, file, onDone: () => onDone?.(target) };
    });
    // Otherwise selecting the same file again would raise no event.
    from.value = "";
    void run(() => enqueue(jobs));
  }
  return (
    <>
      <RoleButton
        needs="administer"
        size="sm"
        variant={onDone ? "secondary" : "primary"}
        onClick={() => input.current?.click()}
      >
        Upload
      </RoleButton>
      <input ref={input} type="file" hidden multiple={!onDone} onChange={({ target }) => start(target)} />
      {failure && <Trouble problem={failure} />}
    </>
  );
}
