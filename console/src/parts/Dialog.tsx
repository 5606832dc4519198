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
import { type ReactNode, useId } from "react";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Node } from "../api/types";

interface Props {
  verb: string;
  on: string;
  isDanger?: boolean;
  isDisabled?: boolean;
  onConfirm: (title: string) => void;
  onClose: () => void;
  children: ReactNode;
}

export function Dialog({ verb, on, isDanger, isDisabled, onConfirm, onClose, children }: Props) {
  const id = useId();
  const title = `${verb} ${on}`;
  return (
    <Modal isOpen variant="medium" aria-labelledby={id} onClose={onClose}>
      <ModalHeader title={title} labelId={id} />
      <ModalBody className="stack" tabIndex={0}>
        {children}
      </ModalBody>
      <ModalFooter>
        <Button
          variant={isDanger ? "danger" : "primary"}
          isDisabled={isDisabled}
          onClick={() => {
            onConfirm(title);
            onClose();
          }}
        >
          {verb}
        </Button>
        <Button variant="link" onClick={onClose}>
          Cancel
        </Button>
      </ModalFooter>
    </Modal>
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
