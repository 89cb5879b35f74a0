// An OpenID Connect provider that signs every visitor in. Its tokens are short-lived, and `issued` shows a refresh.
// It does not rotate refresh tokens, because a node that is killed during a refresh would then lose the session.
const { generateKeyPairSync, sign } = require("node:crypto");
const { createServer } = require("node:http");
const { text } = require("node:stream/consumers");

const issuer = process.argv[2];
const { publicKey, privateKey } = generateKeyPairSync("ec", { namedCurve: "P-256" });
const encode = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");

function tokens(nonce) {
  const iat = Math.floor(Date.now() / 1000);
  const user = { sub: "ada", groups: ["staff"], picture: "p".repeat(4000) };
  const claims = { iss: issuer, aud: "portal", ...user, iat, exp: iat + 600, nonce, issued: String(iat) };
  const signed = `${encode({ alg: "ES256" })}.${encode(claims)}`;
  const signature = sign("sha256", Buffer.from(signed), { key: privateKey, dsaEncoding: "ieee-p1363" });
  const id_token = `${signed}.${signature.toString("base64url")}`;
  return { id_token, token_type: "Bearer", access_token: "unused", refresh_token: nonce, expires_in: 10 };
}

const documents = {
  "/discovery": () => (
    { issuer, authorization_endpoint: `${issuer}/old`, token_endpoint: `${issuer}/token`, jwks_uri: `${issuer}/keys` }
  ),
  "/keys": () => ({ keys: [publicKey.export({ format: "jwk" })] }),
  "/token": (form) => tokens(form.get("code") ?? form.get("refresh_token")),
};

createServer(async (request, response) => {
  const { pathname, searchParams: query } = new URL(request.url, issuer);
  if (pathname === "/auth") {
    const result = new URLSearchParams({ state: query.get("state"), code: query.get("nonce") });
    response.writeHead(303, { location: `${query.get("redirect_uri")}?${result}` }).end();
  } else {
    const form = new URLSearchParams(await text(request).catch(() => ""));
    response.writeHead(200, { "content-type": "application/json" }).end(JSON.stringify(documents[pathname](form)));
  }
}).listen(new URL(issuer).port, new URL(issuer).hostname);
