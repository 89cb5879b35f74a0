// The JSON of the views, for the type checker. `mesh_report::view` defines and documents each field.

export type Health = "idle" | "healthy" | "degraded" | "failing";
export type Severity = "info" | "warning" | "error";
export type Layer = "listener" | "virtual_host" | "route" | "cluster" | "endpoint";

export interface View {
  origin: {
    reported_by: string; time_ms: number; refresh_ms: number; missing: { node: string; reason: string }[];
    quorum_loss?: string;
  };
}
export interface Traffic {
  requests_per_second: number; errors_per_second: number; client_errors_per_second: number;
  p50_ms: number | null; p99_ms: number | null;
}
export interface EndpointCounts { healthy: number; unhealthy: number; ejected: number; unknown: number }

export interface Problem {
  code: string; severity: Severity; subject: string; since_ms: number; message: string; command: string;
  change: { version: number } | null; graph_node: string | null;
}
export interface Overview extends View {
  mesh_id: string; leader: string | null; has_quorum: boolean; voters: number; failure_tolerance: number | null;
  config_revision: number; cluster_version: string; traffic: Traffic; history: Sample[]; nodes: NodeRow[];
  listeners: number; virtual_hosts: number; clusters: number; endpoints: EndpointCounts;
  problems: Problem[];
  last_change: VersionSummary | null; rollout: Rollout | null;
}
export interface Sample { time_ms: number; traffic: Traffic }
export interface NodeRow {
  name: string; role: string; state: string; zone: string; version: string; config_revision: number;
  load_percent: number; traffic: Traffic | null; problems: string[];
}

export interface Graph extends View {
  width: number; height: number; nodes: GraphNode[]; edges: GraphEdge[];
  layers: { kind: Layer; x: number; shown: number; omitted: number }[];
}
export interface GraphNode {
  id: string; kind: Layer; label: string; detail: string; resource: string | null; filters: string[];
  x: number; y: number; width: number; height: number; health: Health; reason: string | null; traffic: Traffic;
  endpoints: EndpointCounts | null; is_match: boolean;
}
export interface GraphEdge {
  from: string; to: string; label: string; health: Health; traffic: Traffic | null; points: [number, number][];
}

export interface Top extends View {
  by: string; total: Traffic; omitted: number;
  rows: { name: string; detail: string; graph_node: string | null; health: Health; traffic: Traffic }[];
}
export interface Endpoints extends View { counts: EndpointCounts; endpoints: EndpointRow[]; omitted: number }
export interface EndpointRow {
  cluster: string; address: string; zone: string; state: string; traffic: Traffic;
  probes: { node: string; healthy: boolean }[]; ejections: { node: string; reason: string; remaining_ms: number }[];
}
export interface Errors extends View { requests: ErrorRow[]; omitted: number }
export interface ErrorRow {
  node: string; time_ms: number; request_id: string; client: string; method: string; host: string; path: string;
  status: number; reason: string; duration_ms: number; listener: string; virtual_host: string; route: string;
  cluster: string; endpoint: string; protocol: string; grpc_status: number | null; is_client_error: boolean;
  flags: string[]; attempts: number; trace_id: string | null; caller: string;
}
export interface Events extends View {
  omitted: number;
  events: {
    id: string; time_ms: number; kind: string; severity: Severity; subject: string; message: string; nodes: string[];
    version: number | null;
  }[];
}
export interface Doctor extends View {
  outcome: string;
  findings: {
    check: string; outcome: string; node: string | null; message: string; remedy: string | null; code: string | null;
  }[];
}
export interface Xds extends View {
  servers: { node: string; address: string; authentication: string; config_revision: number; clients: number }[];
  clients: {
    node: string; state: string; id: string; identity: string | null; expires_ms: number | null; address: string;
    kind: string; protocol: string; connected_ms: number; config_revision: number | null;
    listeners: number | null; shared_listener: string | null;
    nacks: { resource_type: string; config_revision: number; message: string }[];
  }[];
  omitted: number;
  unsupported: { kind: string; resource: string; path: string; consequence: string; refuses: boolean }[];
}

export interface Certificates extends View {
  certificates: {
    kind: string; name: string; issuer: string; state: string; health: Health; used_by: string[];
    not_after_ms: number | null; next_attempt_ms: number | null; last_error: string | null;
  }[];
}
export interface Explain extends View {
  text: string;
  explanation: {
    outcome: string; listener: { name: string; bind: string } | null;
    virtual_host: { name: string; domains: string[] } | null;
    tried: { index: number; conditions: string; mismatch: string | null }[];
  };
}

export interface Config extends View {
  version: number; omitted: number; document: string | null;
  resources: {
    id: string; kind: string; name: string; owner: string | null; refused_by: { node: string; error: string }[];
  }[];
}
export interface History extends View { current: number; versions: VersionSummary[]; has_more: boolean }
export interface VersionSummary {
  version: number; time_ms: number; author: string; is_author_verified: boolean; message: string; note: string;
  changes: ResourceChange[]; change_count: number;
}
export interface ResourceChange { resource: string; action: string; diff: string | null }
export interface Version extends View { summary: VersionSummary; previous: number | null; rollout: Rollout | null }
export interface Diff extends View { from: number; to: number; changes: ResourceChange[]; omitted: number }
export interface Impacts extends View { changes: Assessment[] }
export interface Assessment {
  time_ms: number; author: string; message: string; resources: string[]; resource_count: number;
  result: "dry_run" | "refused" | "accepted" | "committed"; version: number | null; impact: Impact;
}
export interface Impact {
  window_secs: number; total: number; nodes: number; rows: ImpactRow[]; omitted_rows: number;
  instances: { service: string; action: string; count: number; nodes: string[] }[];
  not_judged: { reason: string; nodes: string[] }[];
  not_judged_fields: { resource: string; path: string; reason: string }[];
  access: { id: string; subject: string; text: string; grant: boolean }[]; omitted_access: number;
}
export interface ImpactRow {
  share: number; count: number; traffic: string; outcome: string; effect: "fails" | "unknown" | "changes";
  id: string; nodes: string[];
}
export interface Rollouts extends View { current: Rollout | null; finished: Rollout[] }
export interface Rollout {
  version: number; previous_version: number; author: string; message: string; state: string; reason: string;
  started_ms: number; ended_ms: number | null; confirm_by_ms: number | null; reverted_by: number | null;
  watched_until_ms: number | null; late_harm: string | null; not_judged: string[];
  stages: Stage[]; actions: { time_ms: number; author: string; command: string }[];
}
export interface Stage {
  name: string; state: string; nodes: string[]; progress_percent: number;
  changed: StageFigures | null; baseline: StageFigures | null; compared_with: string; evidence: string; note: string;
}
export interface StageFigures { requests: number; errors: number; client_errors: number; latency_ms: number | null }

export interface SettingsRow {
  node: string; id: string; running: string | null; wanted: string | null; reason: string | null; has_exited: boolean;
  state: "current" | "waiting" | "restarting" | "awaits_start" | "failed" | "unhealthy" | "incomplete" | "unknown";
}
export interface ProbeRow { node: string; service: string; instance: string; address: string; failure: string }
export interface ServiceSettings { resource: string | null; version: string | null; instances: SettingsRow[] }
export interface KeysRow {
  node: string; id: string; state: "current" | "behind" | "unknown"; since_ms: number | null; reason: string | null;
  last_error: { time_ms: number; status: number; message: string } | null;
}
export interface ServiceKeys { prefix: string; instances: KeysRow[] }
export interface Services extends View {
  settings?: Record<string, ServiceSettings>; keys?: Record<string, ServiceKeys>; failed_probes?: ProbeRow[];
  width: number; height: number; services: ServiceRow[]; calls: CallRow[]; omitted: number;
}
export interface ServiceRow {
  name: string; protocol: string | null; segments: string[]; unmatched: "allowed" | "would_deny" | "denied";
  rules: { name: string; resource: string; conditions: string; dry_run: boolean }[]; omitted_rules: number;
  health: Health; traffic: Traffic; bounds: [number, number, number, number] | null;
}
export interface CallRow {
  caller: string; service: string; health: Health; traffic: Traffic; points: [number, number][];
  denied_per_second: number; denied: number; denied_by: string | null;
  would_deny_per_second: number; would_deny: number; would_deny_by: string | null;
}

// `skein ui` builds the rest, in `cli-observe/src/ui/`.
export interface Keys extends View {
  mesh: string; path: KeyName[]; can_edit: boolean;
  listing?: KeyListing; matches?: KeyListing; key?: Key; history?: KeyHistory;
}
export interface KeyName { label: string; text: string | null; base64: string }
export interface KeyListing { count: number; rows: KeyRow[]; next_base64: string | null }
export interface KeyRow {
  name: KeyName; kind: "key" | "folder" | "too_long"; details: Key | null; summary?: KeySummary | null;
}
export interface KeySummary {
  kind: "text" | "binary" | "large" | "hidden"; bytes: number; text?: string | null; changed?: LastChange | null;
}
export interface LastChange { time_ms: number; author: string }
export interface Key {
  create_revision: number; mod_revision: number; version: number; lease: string | null;
  ttl?: { remaining: number; granted: number }; value?: KeyValue; editable_text?: string; not_editable?: string;
  can_delete?: boolean; changed?: LastChange | null;
}
export interface KeyValue { bytes: number; shown_bytes: number; is_binary: boolean; text: string }
export type KeyState = "unknown" | "value" | "absent" | "leased" | "erased" | "omitted";
export interface KeyChange { name: KeyName; before: KeyState; after: KeyState; diff: string; is_truncated: boolean }
export interface KeySelection { key_base64: string; prefix: boolean }
export interface KeyHistory {
  selection: KeySelection; has_more: boolean; oldest_revision: number; restorable_revision: number; policy: string;
  changes: (KeyChange & { revision: number; time_ms: number; author: string; message: string })[];
}
export interface KeyPreview { id: string; writes: number; deletes: number; changes: KeyChange[]; warning: string | null }
export interface Store extends View {
  revision: number; compact_revision: number; quota_bytes: number; used_bytes: number; live_bytes: number;
  revision_bytes: number; key_history_bytes: number; prefixes: { name: KeyName; keys: number; bytes: number }[];
  servers: { name: string; watchers: number; ranges: { range: string; watchers: number }[] }[];
  locks: { name: string; holder: string; lease: string; ttl_seconds: number; token: number; waiters: number }[];
  more_locks: boolean;
}
