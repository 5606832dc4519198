// The pieces that pages are laid out with.
import { Button, type ButtonProps, Card, CardBody, CardTitle } from "@patternfly/react-core";
import { type ReactNode, useEffect, useRef } from "react";

/** The heading takes the focus, so that a screen reader tells of the new page and Tab goes on from there. */
export function Page({
  title,
  actions,
  children,
}: {
  title: string;
  actions?: ReactNode;
  children: ReactNode;
}) {
  const heading = useRef<HTMLHeadingElement>(null);
  useEffect(() => {
    document.title = `${title} – Cluster Shared Volumes`;
    heading.current?.focus();
  }, [title]);
  return (
    <>
      <div className="row spread">
        <h1 ref={heading} tabIndex={-1}>
          {title}
        </h1>
        {actions}
      </div>
      {children}
    </>
  );
}

export function Panel({ title, children }: { title?: string; children: ReactNode }) {
  return (
    <Card>
      {title && <CardTitle component="h2">{title}</CardTitle>}
      <CardBody className="stack">{children}</CardBody>
    </Card>
  );
}

export function Facts({ of }: { of: Record<string, ReactNode> }) {
  return (
    <dl className="facts">
      {Object.entries(of).map(([name, value]) => (
        <div key={name}>
          <dt className="subtle">{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

/** A button whose name for screen readers tells what it acts on, since every row has one like it. */
export function Action({ verb, on, ...rest }: { verb: string; on: string } & Omit<ButtonProps, "ref">) {
  return (
    <Button variant="secondary" size="sm" aria-label={`${verb} ${on}`} {...rest}>
      {verb}
    </Button>
  );
}
