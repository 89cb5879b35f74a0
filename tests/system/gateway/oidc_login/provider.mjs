// npm's oidc-provider, with short-lived tokens. It revokes a grant whose refresh token is used twice.

import { createServer } from "node:http";
import Provider from "oidc-provider";

const [issuer, app, secret] = process.argv.slice(2);
const state = { visits: 0, refreshes: 0, errors: 0, revoked: 0, domain: "example.com", disabled: "", down: "" };
// Enough for several cookies.
const teams = Array.from({ length: 200 }, () => crypto.randomUUID());

const provider = new Provider(issuer, {
  clients: [{
    client_id: "app",
    client_secret: secret,
    redirect_uris: [`${app}/oauth2/callback`],
    grant_types: ["authorization_code", "refresh_token"],
  }],
  claims: { email: ["email"], groups: ["groups"] },
  features: { revocation: { enabled: true } },
  pkce: { required: () => true },
  issueRefreshToken: () => true,
  rotateRefreshToken: true,
  ttl: { AccessToken: 4 },
  findAccount: (_, sub) => sub === state.disabled ? undefined : {
    accountId: sub,
    claims: () => ({ sub, email: `${sub}@${state.domain}`, groups: sub === "ann" ? [...teams, "admins"] : [] }),
  },
});
provider.on("grant.success", (context) => state.refreshes += context.oidc.params.grant_type === "refresh_token");
provider.on("refresh_token.destroyed", () => state.revoked++);
provider.on("grant.error", () => state.errors++);

const serve = provider.callback();
createServer((request, response) => {
  const url = new URL(request.url, issuer);
  state.visits += url.pathname === "/auth";
  // Its pages would load a web font.
  response.setHeader("content-security-policy", "style-src 'unsafe-inline'");
  if (url.pathname === "/state") {
    response.end(JSON.stringify(Object.assign(state, Object.fromEntries(url.searchParams))));
  } else if (state.down) {
    response.writeHead(503).end();
  } else {
    serve(request, response);
  }
}).listen(new URL(issuer).port, new URL(issuer).hostname);
