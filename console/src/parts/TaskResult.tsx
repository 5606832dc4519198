// What a finished task has produced.
import type { ReactNode } from "react";
import type { Task } from "../api/types";
import { bytes, sentence } from "../format";
import { Prose } from "./Prose";
import { State } from "./State";

/** The fields of a volume's check, trim and growth. */
export interface VolumeResult {
  volume?: string;
  condition?: string;
  findings?: string[];
  next?: string | null;
  bytes?: number;
  lun_bytes?: number;
  grown_by_bytes?: number;
}

export function TaskResult({ task }: { task: Task }): ReactNode {
  const result = (task.result ?? {}) as VolumeResult;
  const lines = [
    task.progress,
    result.bytes != null && `Discarded ${bytes(result.bytes)} of free space.`,
    result.grown_by_bytes != null &&
      `Grown by ${bytes(result.grown_by_bytes)} to ${bytes(result.lun_bytes ?? 0)}.`,
    ...(result.findings ?? []),
    result.next,
    task.problem?.detail,
    task.problem?.next,
    ...(task.notes ?? []),
  ];
  return (
    <>
      {result.condition && <State is={result.condition} text={result.condition.replaceAll("-", " ")} />}
      {lines.map((line, index) => line && <Prose key={index} text={sentence(line)} />)}
    </>
  );
}
