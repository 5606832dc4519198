// Finds out who is there, and shows either the sign-in or the cluster.
import { useEffect, useState } from "react";
import { Failure, request, SESSION_ENDED } from "../api/client";
import { dismissAll, order } from "../api/orders";
import { EVERY_MS, usePoll } from "../api/poll";
import type { Session } from "../api/types";
import { Loaded } from "../parts/Loaded";
import { useHash } from "./address";
import { Frame } from "./Frame";
import { SignIn } from "./SignIn";

const TOKEN_LINK = "#token=";

export function App() {
  const hash = useHash();
  const [signedOut, setSignedOut] = useState<{ why?: Failure }>();
  const token = hash.startsWith(TOKEN_LINK) ? hash.slice(TOKEN_LINK.length) : undefined;
  useEffect(() => {
    if (token === undefined) return;
    void request("POST", "/auth/token", { token })
      .then(
        () => setSignedOut(undefined),
        (why) => setSignedOut({ why }),
      )
      .finally(() => location.replace("#/"));
  }, [token]);

  if (token !== undefined) return null;
  if (signedOut) return <SignIn why={signedOut.why} onSignedIn={() => setSignedOut(undefined)} />;
  return (
    <SignedIn
      onEnd={(why) => {
        dismissAll();
        setSignedOut({ why });
      }}
    />
  );
}

function SignedIn({ onEnd }: { onEnd: (why?: Failure) => void }) {
  const session = usePoll<Session>("/v1/session", EVERY_MS.rarely);
  useEffect(() => {
    const end = () => onEnd(session.data && new Failure(401, "Your session has ended", "Sign in again."));
    addEventListener(SESSION_ENDED, end);
    return () => removeEventListener(SESSION_ENDED, end);
  });
  const signOut = async () => {
    if (await order("Sign out", "DELETE", "/v1/session")) onEnd();
  };

  if (session.data) return <Frame session={session.data} onSignOut={signOut} />;
  return (
    <main className="alone">
      <h1>Cluster Shared Volumes</h1>
      <Loaded from={session}>{() => null}</Loaded>
    </main>
  );
}
