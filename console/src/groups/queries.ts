// The reads that the pages of groups, resources and types share.
import { path, query } from "../api/client";
import { EVERY_MS, type Polled, usePoll } from "../api/poll";
import type { Resource } from "../api/types";
import type { ResourceType } from "../forms/properties";

/** Each request for an OCF type runs its agent. */
const TYPE_EVERY_MS = 60_000;

export const useType = (name: string): Polled<ResourceType> =>
  usePoll(path`/v1/types/${name}`, TYPE_EVERY_MS);

export function useResources(group: string): Polled<Resource[]> {
  const { data, failure } = usePoll<Resource[]>("/v1/resources" + query({ group }), EVERY_MS.list);
  // After `group` has changed, the poll still holds the previous reply.
  return { data: data?.filter((resource) => resource.group === group), failure };
}
