// What a finished task has produced.
import type { ReactNode } from "react";
import { findingsOf, succeededIn } from "../api/results";
import type { Task } from "../api/types";
import { bytes, sentence } from "../format";
import { someOf } from "../vms/names";
import { FindingList } from "./FindingList";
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
  const findings = findingsOf({ ...task, task });
  const vms = succeededIn(task);
  const lines = [
    task.progress,
    vms.length > 0 && `Succeeded for ${someOf(vms)}.`,
    result.bytes != null && `Discarded ${bytes(result.bytes)} of free space.`,
    result.grown_by_bytes != null &&
      `Grown by ${bytes(result.grown_by_bytes)} to ${bytes(result.lun_bytes ?? 0)}.`,
    ...(result.findings ?? []),
    result.next,
  ];
  return (
    <>
      {result.condition && <State is={result.condition} text={result.condition.replaceAll("-", " ")} />}
      <FindingList of={{ ...findings, notes: [] }} />
      {lines.map((line, index) => line && <Prose key={index} text={sentence(line)} />)}
      <FindingList of={{ failures: [], warnings: [], notes: findings.notes }} />
    </>
  );
}
