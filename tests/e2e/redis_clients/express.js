// An Express application with sessions at REDIS_URL.

import assert from "node:assert/strict";
import { RedisStore } from "connect-redis";
import express from "express";
import session from "express-session";
import { createClient } from "redis";

/** @typedef {import("express-session").Session & { user?: string }} UserSession */

const { REDIS_URL, SESSION_SECRET, PORT } = process.env;
assert(REDIS_URL && SESSION_SECRET && PORT, "REDIS_URL, SESSION_SECRET and PORT must be set");
const app = express();

const client = createClient({ url: REDIS_URL }).on("error", console.error);
await client.connect();
const store = new RedisStore({ client });
app.use(session({ store, secret: SESSION_SECRET, resave: false, saveUninitialized: false }));

app.post("/login/:name", (request, response, next) => {
  /** @type {UserSession} */ (request.session).user = request.params.name;
  request.session.save((error) => (error ? next(error) : response.end()));
});
// The middleware extends an unchanged session with EXPIRE.
app.get("/refresh", (request, response) => {
  response.send(/** @type {UserSession} */ (request.session).user ?? "");
});
app.get("/logout", (request, response, next) => {
  request.session.destroy((error) => (error ? next(error) : response.end()));
});
app.listen(Number(PORT), "127.0.0.1");
