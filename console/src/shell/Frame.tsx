// What surrounds every page. The navigation is on top, since Cockpit has its own at the side.
import { Button } from "@patternfly/react-core";
import AdjustIcon from "@patternfly/react-icons/dist/esm/icons/adjust-icon";
import { useEffect } from "react";
import { inCockpit } from "../api/cockpit";
import { adoptTasks } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import { SessionRole } from "../api/role";
import type { Cluster, Session } from "../api/types";
import { dateTime } from "../format";
import { ToldFailure, Trouble } from "../parts/Loaded";
import { pageOf, useHash } from "./address";
import { Orders } from "./Orders";
import { route, SECTIONS } from "./routes";
import { toggleTheme } from "./theme";

export function Frame({ session, onSignOut }: { session: Session; onSignOut: () => void }) {
  const hash = pageOf(useHash());
  const { section, name } = route(hash);
  const cluster = usePoll<Cluster>("/v1/cluster", section.at === "" ? EVERY_MS.modes : EVERY_MS.list);
  useEffect(() => void adoptTasks(session.user), [session.user]);

  return (
    <SessionRole value={session.role}>
      <header className="top">
        <div className="row spread">
          <div className="row">
            <img src="icon.svg" alt="" width={32} />
            <strong className="cluster-name">{cluster.data?.name}</strong>
            {cluster.data && <span className="subtle">served by {cluster.data.node}</span>}
          </div>
          {!inCockpit && (
            <div className="row">
              <span>
                {session.user} <span className="subtle">may {session.role}</span>
              </span>
              <Button
                variant="plain"
                aria-label="Switch between dark and light"
                icon={<AdjustIcon />}
                onClick={toggleTheme}
              />
              <Button variant="tertiary" size="sm" onClick={onSignOut}>
                Sign out
              </Button>
            </div>
          )}
        </div>
        <nav aria-label="Pages">
          {SECTIONS.filter(({ label }) => label).map((of) => (
            <a
              key={of.at}
              href={`#/${of.at}`}
              aria-current={of === section || of.at === section.under ? "page" : undefined}
            >
              {of.label}
            </a>
          ))}
        </nav>
      </header>
      <main className="stack">
        {cluster.failure && <Trouble problem={cluster.failure} />}
        {cluster.data?.stale_since_unix_ms != null && (
          <Trouble
            problem={{
              detail: `${cluster.data.node} has no quorum`,
              next: `You see the cluster as it was at ${dateTime(cluster.data.stale_since_unix_ms)}, and changes are refused.`,
            }}
          />
        )}
        <ToldFailure key={hash} value={cluster.failure?.detail}>
          {name && section.One ? <section.One name={name} /> : <section.All cluster={cluster} />}
        </ToldFailure>
      </main>
      <Orders />
    </SessionRole>
  );
}
