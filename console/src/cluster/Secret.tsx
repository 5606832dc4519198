// A secret that the API returns only once.
import { Alert, Button, ClipboardCopy } from "@patternfly/react-core";
import type { ReactNode } from "react";
import { Prose } from "../parts/Prose";

interface Props {
  title: string;
  secret: string;
  advice: string;
  onClose: () => void;
}

export function Secret({ title, secret, advice, onClose }: Props): ReactNode {
  return (
    <Alert
      variant="success"
      isInline
      isLiveRegion
      component="p"
      title={title}
      actionLinks={
        <Button variant="link" isInline onClick={onClose}>
          Hide
        </Button>
      }
    >
      <div className="stack tight">
        <Prose text={advice} />
        <ClipboardCopy isReadOnly isCode textAriaLabel={title}>
          {secret}
        </ClipboardCopy>
      </div>
    </Alert>
  );
}
