// Events, newest first, each with what its kind means.
import { EVERY_MS, usePoll } from "../api/poll";
import type { Event } from "../api/types";
import { capitalized, dateTime, NOTHING } from "../format";
import { useVolumeTitle } from "../volumes/names";
import { List } from "./List";
import { Loaded } from "./Loaded";
import { Prose } from "./Prose";
import { State } from "./State";

/** An empty field lets everything through. */
interface Filter {
  limit: number;
  text?: string;
  subject?: string;
  severity?: string;
  audit?: string;
}

export function EventList(filter: Filter) {
  const query = new URLSearchParams(Object.entries(filter).filter(([, value]) => value)).toString();
  const events = usePoll<Event[]>(`/v1/events?${query}`, EVERY_MS.list);
  const nameOf = useVolumeTitle();
  return (
    <Loaded from={events}>
      {(rows) => (
        <List
          key={query}
          of="events"
          rows={[...rows].reverse()}
          keyOf={({ number }) => number}
          columns={{
            Time: ({ at_unix_ms }) => <span className="unbroken">{dateTime(at_unix_ms)}</span>,
            Severity: ({ severity }) => <State is={severity} />,
            About: ({ subject }) => nameOf(subject),
            Message: ({ message, meaning, code }) => (
              <>
                <Prose text={message} />
                <Prose isSubtle text={`${capitalized(meaning)} (${code})`} />
              </>
            ),
            Node: ({ node }) => node ?? NOTHING,
          }}
        />
      )}
    </Loaded>
  );
}
