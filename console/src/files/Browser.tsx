// One directory of a volume, with links to its parents and subdirectories.
import { Alert, Breadcrumb, BreadcrumbItem, Button, TextInput } from "@patternfly/react-core";
import { type ReactNode, useRef, useState } from "react";
import { path, query } from "../api/client";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Schemas } from "../api/types";
import { bytes, NOTHING } from "../format";
import { Empty } from "../parts/Empty";
import { List } from "../parts/List";
import { Loaded } from "../parts/Loaded";
import { join } from "./paths";

export type Entry = Schemas["FileEntry"];

interface Props {
  volume: string;
  directory: string;
  onOpen: (directory: string) => void;
  /** The columns after the name and the size. */
  columns: Record<string, (entry: Entry) => ReactNode>;
}

/** `root` is the directory of the volume on the nodes. */
export function Browser({ root, volume, directory, onOpen, columns }: Props & { root: string }): ReactNode {
  const rootName = root.slice(root.lastIndexOf("/") + 1);
  const names = directory.split("/").filter(Boolean);
  const trail = useRef<HTMLDivElement>(null);
  function open(to: string): void {
    // The pressed button disappears, and would take the keyboard focus with it.
    trail.current?.focus();
    onOpen(to);
  }
  return (
    <>
      <div ref={trail} tabIndex={-1}>
        <Breadcrumb aria-label={`Directory on ${rootName}`}>
          {[rootName, ...names].map((name, depth) => (
            <BreadcrumbItem key={depth} isActive={depth === names.length}>
              {depth === names.length ? (
                name
              ) : (
                <DirectoryLink name={name} onClick={() => open(names.slice(0, depth).join("/"))} />
              )}
            </BreadcrumbItem>
          ))}
        </Breadcrumb>
      </div>
      <Listing
        key={join(volume, directory)}
        volume={volume}
        directory={directory}
        onOpen={open}
        columns={columns}
      />
    </>
  );
}

function DirectoryLink({ name, onClick }: { name: string; onClick: () => void }): ReactNode {
  return (
    <Button variant="link" isInline onClick={onClick}>
      {name}
    </Button>
  );
}

function Listing({ volume, directory, onOpen, columns }: Props): ReactNode {
  const [contains, setContains] = useState<string>();
  const listed = usePoll<Schemas["Directory"]>(
    path`/v1/volumes/${volume}/files` + query({ path: directory, contains }),
    EVERY_MS.rarely,
  );
  const isLarge = listed.data?.truncated || contains !== undefined;
  function nameOf({ name, kind }: Entry): ReactNode {
    if (kind === "directory")
      return <DirectoryLink name={`${name}/`} onClick={() => onOpen(join(directory, name))} />;
    return name + { file: "", link: " (symbolic link)", other: " (unsupported type or name)" }[kind];
  }
  return (
    <Loaded from={listed}>
      {({ entries, truncated, unknown_nodes }) => (
        <>
          {unknown_nodes.map(({ node, reason }) => (
            <Alert
              key={node}
              variant="warning"
              isInline
              component="p"
              title={`The open files of ${node} are unknown: ${reason}`}
            />
          ))}
          {isLarge && <Search onSearch={setContains} />}
          {truncated && (
            <Alert
              variant="info"
              isInline
              component="p"
              title={`Only ${entries.length} entries are shown. Search to find the others.`}
            />
          )}
          <List
            of="files"
            rows={entries}
            keyOf={({ name, inode }) => `${inode}/${name}`}
            textsOf={isLarge ? undefined : ({ name }) => [name]}
            empty={
              !isLarge && (
                <Empty title="This directory is empty">
                  Select Upload to add an ISO image, a disk image or another file.
                </Empty>
              )
            }
            columns={{
              Name: nameOf,
              Size: ({ kind, size_bytes }) => (kind === "file" ? bytes(size_bytes) : NOTHING),
              ...columns,
            }}
          />
        </>
      )}
    </Loaded>
  );
}

/** Each search reads the whole directory, so it waits for Enter. */
function Search({ onSearch }: { onSearch: (text: string) => void }): ReactNode {
  const [text, setText] = useState("");
  return (
    <TextInput
      type="search"
      aria-label="Search this directory"
      placeholder="Type part of a name and press Enter"
      value={text}
      onChange={(_, to) => setText(to)}
      onKeyDown={({ key }) => key === "Enter" && onSearch(text)}
    />
  );
}
