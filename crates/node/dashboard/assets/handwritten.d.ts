// The JSON that has no Rust type in `mesh_report::view`. The generated `views.d.ts` exports these types too.

import type { Origin } from "./views.js";

/** What every view has. */
export interface View { origin: Origin }

/** The part of `skein explain -o json` that the page reads. */
export interface Explanation {
  outcome: string; listener: { name: string; bind: string } | null;
  virtual_host: { name: string; domains: string[] } | null;
  tried: { index: number; conditions: string; mismatch: string | null }[];
}

// `skein ui` builds the rest, in `cli-observe/src/ui/`.
export interface Keys extends View {
  mesh: string; path: KeyName[]; can_edit: boolean; is_read_only: boolean;
  listing?: KeyListing; matches?: KeyListing; key?: Key; history?: KeyHistory;
}
export interface KeyName { label: string; text: string | null; base64: string }
export interface KeyListing { count: number; rows: KeyRow[]; next_base64: string | null }
export interface KeyRow {
  name: KeyName; kind: "key" | "folder" | "too_long"; details: Key | null; summary?: KeySummary | null;
}
export interface KeySummary {
  kind: "text" | "binary" | "large" | "hidden"; bytes: number; text?: string | null; changed?: LastChange | null;
  match?: [before: string, matched: string, after: string] | null;
}
export interface LastChange { time_ms: number; author: string }
export interface Key {
  create_revision: number; mod_revision: number; version: number; lease: string | null;
  ttl?: { remaining: number; granted: number }; value?: KeyValue; editable_text?: string; not_editable?: string;
  can_delete?: boolean; changed?: LastChange | null;
}
export interface KeyValue { bytes: number; shown_bytes: number; is_binary: boolean; text: string }
export type KeyState = "unknown" | "value" | "absent" | "leased" | "erased" | "omitted";
export interface KeyChange {
  name: KeyName; before: KeyState; after: KeyState; diff: string; is_hidden: boolean; is_truncated: boolean;
}
export interface KeySelection { key_base64: string; prefix: boolean }
export interface KeyHistory {
  selection: KeySelection; has_more: boolean; oldest_revision: number; restorable_revision: number; policy: string;
  changes: (KeyChange & { revision: number; time_ms: number; author: string; message: string })[];
}
export interface KeyPreview {
  id: string; writes: number; deletes: number; changes: KeyChange[]; warning: string | null; overwrites: boolean;
}
export interface Store extends View {
  revision: number; compact_revision: number; quota_bytes: number; used_bytes: number; live_bytes: number;
  revision_bytes: number; key_history_bytes: number; prefixes: { name: KeyName; keys: number; bytes: number }[];
  servers: { name: string; watchers: number; ranges: { range: string; watchers: number }[] }[];
  locks: { name: string; holder: string; lease: string; ttl_seconds: number; token: number; waiters: number }[];
  more_locks: boolean;
}
