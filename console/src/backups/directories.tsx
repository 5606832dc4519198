// The field for the directory of backups.
import type { ReactNode } from "react";
import { EVERY_MS, usePoll } from "../api/poll";
import { type FieldProps, TextField } from "../parts/Fields";

/** The directory that was first used most recently, or "". */
export const useLastDirectory = (): string =>
  usePoll<string[]>("/v1/backup-directories", EVERY_MS.rarely).data?.at(-1) ?? "";

export function DirectoryField(field: Omit<FieldProps<string>, "label">): ReactNode {
  return (
    <TextField
      label="Directory"
      isRequired
      placeholder="/mnt/backup"
      help="An absolute path that every node has mounted."
      {...field}
    />
  );
}
