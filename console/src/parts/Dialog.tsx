// Asking before an order is given.
import {
  Button,
  FormGroup,
  FormSelect,
  FormSelectOption,
  Modal,
  ModalBody,
  ModalFooter,
  ModalHeader,
} from "@patternfly/react-core";
import { type ReactNode, useEffect, useId, useRef, useState } from "react";
import { useAttempt } from "../api/attempt";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Node } from "../api/types";
import { Trouble } from "./Loaded";
import { Action, type ActionProps } from "./Page";

interface Props {
  verb: string;
  on: string;
  /** Defaults to the verb and what it acts on. */
  title?: string;
  isDanger?: boolean;
  isDisabled?: boolean;
  /** The dialog closes when this has finished. If it throws, the dialog stays open and shows the reason. */
  onConfirm: (title: string) => unknown;
  onClose: () => void;
  children: ReactNode;
}

export function Dialog({
  verb,
  on,
  title = `${verb} ${on}`,
  isDanger,
  isDisabled,
  onConfirm,
  onClose,
  children,
}: Props) {
  const id = useId();
  const { isBusy, failure, run, clear } = useAttempt();
  const reason = useRef<HTMLDivElement>(null);
  const closer = useRef<HTMLButtonElement>(null);
  useEffect(() => void reason.current?.scrollIntoView({ block: "nearest" }), [failure]);
  async function confirm(): Promise<void> {
    // If the user has closed this dialog meanwhile, `onClose` could close the next one.
    if (!isDisabled && (await run(() => onConfirm(title))) && closer.current) onClose();
  }
  return (
    <Modal isOpen variant="medium" aria-labelledby={id} onClose={onClose}>
      <ModalHeader title={title} labelId={id} />
      <ModalBody
        className="stack"
        tabIndex={0}
        onChange={clear}
        onSubmit={(event) => {
          event.preventDefault();
          // React also passes up the events of nested dialogs.
          if (!isDanger && event.currentTarget.contains(event.target as Element)) void confirm();
        }}
      >
        {children}
        {failure && (
          <div ref={reason}>
            <Trouble problem={failure} />
          </div>
        )}
      </ModalBody>
      <ModalFooter>
        <Button
          variant={isDanger ? "danger" : "primary"}
          isDisabled={isDisabled}
          isLoading={isBusy || undefined}
          onClick={confirm}
        >
          {verb}
        </Button>
        <Button ref={closer} variant="link" onClick={onClose}>
          {isBusy ? "Close" : "Cancel"}
        </Button>
      </ModalFooter>
    </Modal>
  );
}

/** What a `DialogAction` passes to its dialog. */
export type Opened = Pick<Props, "verb" | "on" | "onClose">;

/** A button that opens a dialog. The dialog is mounted only while open, so its fields start afresh. */
export function DialogAction({
  dialog,
  ...action
}: ActionProps & { dialog: (opened: Opened) => ReactNode }): ReactNode {
  const [isOpen, setOpen] = useState(false);
  return (
    <>
      <Action {...action} onClick={() => setOpen(true)} />
      {isOpen && dialog({ verb: action.verb, on: action.on, onClose: () => setOpen(false) })}
    </>
  );
}

/** A button that asks for confirmation, with its children as the explanation. */
export function ConfirmAction({
  onConfirm,
  children,
  ...action
}: ActionProps & Pick<Props, "onConfirm">): ReactNode {
  return (
    <DialogAction
      {...action}
      dialog={(opened) => (
        <Dialog {...opened} isDanger={action.isDanger} onConfirm={onConfirm}>
          <p>{children}</p>
        </Dialog>
      )}
    />
  );
}

interface ChoiceProps<T extends string> {
  label: string;
  value: T;
  options: Record<NoInfer<T>, string>;
  onChange: (value: NoInfer<T>) => void;
}

export function Choice<T extends string>({ label, value, options, onChange }: ChoiceProps<T>) {
  const id = useId();
  return (
    <FormGroup label={label} fieldId={id}>
      <FormSelect id={id} value={value} onChange={(_, to) => onChange(to as T)}>
        {Object.entries<string>(options).map(([option, text]) => (
          <FormSelectOption key={option} value={option} label={text} />
        ))}
      </FormSelect>
    </FormGroup>
  );
}

/** The nodes to which something can move, as options of a `Choice`. */
export function useTargets(from?: string | null): Record<string, string> {
  const nodes = usePoll<Node[]>("/v1/nodes", EVERY_MS.list).data ?? [];
  return Object.fromEntries(
    nodes.filter(({ name, state }) => state === "up" && name !== from).map(({ name }) => [name, name]),
  );
}
