// The settings of csv-web, which several panels edit.
import { submit } from "../api/orders";
import type { Change, Schemas } from "../api/types";

export type Web = Schemas["Web"];

export const putWeb = (title: string, spec: Schemas["WebSpec"]): Promise<Change> =>
  submit(title, "PUT", "/v1/web", spec);
