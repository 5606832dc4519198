// The API's bodies. `npm run types` makes schema.d.ts from docs/openapi.json.
import type { components } from "./schema";

export type Schemas = components["schemas"];

export type AlertKind = Schemas["AlertKind"];
export type Change = Schemas["Change"];
export type Cluster = Schemas["Cluster"];
export type Event = Schemas["Event"];
export type FileSystem = Schemas["FileSystem"];
export type Group = Schemas["Group"];
export type JoinToken = Schemas["JoinToken"];
export type Line = Schemas["Line"];
export type LineData = Schemas["LineData"];
export type LineKind = Schemas["LineKind"];
export type Lun = Schemas["Lun"];
export type ModeSpec = Schemas["ModeSpec"];
export type Move = Schemas["Move"];
export type MoveHow = Schemas["MoveHow"];
export type Movement = Schemas["Movement"];
export type NewLine = Schemas["NewLine"];
export type Node = Schemas["Node"];
export type NodeMode = Schemas["NodeMode"];
export type NodeSpec = Schemas["NodeSpec"];
export type PlannedMove = Schemas["PlannedMove"];
export type Quorum = Schemas["Quorum"];
export type Resource = Schemas["Resource"];
export type Role = Schemas["Role"];
export type Sample = Schemas["Sample"];
export type Session = Schemas["Session"];
export type StopHow = Schemas["StopHow"];
export type Tally = Schemas["Tally"];
export type Task = Schemas["Task"];
export type Validation = Schemas["Validation"];
export type Vm = Schemas["Vm"];
export type VmStop = Schemas["VmStop"];
export type Volume = Schemas["Volume"];
export type VolumeMove = Schemas["VolumeMove"];
export type VolumeSpec = Schemas["VolumeSpec"];
