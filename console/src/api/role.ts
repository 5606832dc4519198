// The signed-in user's role. It only disables controls: the API enforces it.
import { createContext, useContext } from "react";
import type { Role } from "./types";

const RANKS: Record<Role, number> = { read: 0, operate: 1, administer: 2 };

export const SessionRole = createContext<Role>("read");

/** Why the user may not do something that needs this role, or undefined if the user may. */
export function useRefusal(needs: Role): string | undefined {
  const role = useContext(SessionRole);
  return RANKS[role] < RANKS[needs] ? `This needs the role ${needs}; you have the role ${role}.` : undefined;
}
