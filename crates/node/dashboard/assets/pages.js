// Every page by its name in the URL, and their order in the navigation.

/** @import { IconName } from "./icons.js" */
import { certificates } from "./pages/certificates.js";
import { config } from "./pages/config.js";
import { doctor } from "./pages/doctor.js";
import { endpoints } from "./pages/endpoints.js";
import { errors } from "./pages/errors.js";
import { events } from "./pages/events.js";
import { explain } from "./pages/explain.js";
import { graph } from "./pages/graph.js";
import { diff, history, version } from "./pages/history.js";
import { impact } from "./pages/impact.js";
import { keys } from "./pages/keys.js";
import { overview } from "./pages/overview.js";
import { rollouts } from "./pages/rollouts.js";
import { services } from "./pages/services.js";
import { store } from "./pages/store.js";
import { top } from "./pages/top.js";
import { xds } from "./pages/xds.js";

/** @type {Record<string, import("./page.js").Page<any>>} */
export const PAGES = {
  overview, graph, top, endpoints, errors, events, config, history, version, diff, rollouts, certificates, explain,
  doctor, services, xds, impact, keys, store,
};

/** @type {{ title: string, pages: IconName[] }[]} */
export const NAVIGATION = [
  { title: "Mesh", pages: ["overview", "keys", "store", "events", "certificates", "doctor"] },
  { title: "Traffic", pages: ["graph", "services", "top", "endpoints", "errors"] },
  { title: "Changes", pages: ["config", "history", "impact", "rollouts", "xds", "explain"] },
];
