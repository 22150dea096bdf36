// Translates the requests of the SDK conformance suite into calls of a client that is generated from the desk's OpenAPI
// document. client/conformance/README.md describes the protocol. The argument is the `seriatim` program.

import { type ChildProcess, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import createClient, { type Client } from "openapi-fetch";
import type { components, paths } from "./desk.js";

type Schemas = components["schemas"];
type Desk = Client<paths>;
type Amount = { asset: string; decimal?: string | null; minor_units?: string };
type Payment = { account?: string; to: string; amount: Amount };
type Request = Partial<
  Record<"to" | "counterparty" | "payer" | "their_reference" | "after" | "until" | "at" | "account", string> &
    Record<"timeout_ms" | "cancel_after_ms" | "not_after_ms" | "expires_in_ms", number> &
    Record<"amount" | "deliver" | "receive", Amount> &
    Record<"payments" | "legs", Payment[]> &
    Record<"also" | "parties", string[]>
> &
  Record<"op" | "reference" | "party" | "asset" | "symbol" | "name" | "ledger", string> &
  Record<"id" | "decimals" | "limit" | "wait_ms", number> &
  Record<"endpoints" | "seeds", string[]>;

const WRITES = ["issue", "pay", "pay_many", "redeem", "hold", "capture", "transfer", "propose", "accept", "reject", "withdraw"];
const TERMS_ID = /^[0-9a-f]{64}$/;

class Failure extends Error {
  fields: { kind: string; code: number; message: string; reference?: string; original?: unknown };

  constructor(kind: string, code: number, message: string) {
    super(message);
    this.fields = { kind, code, message };
  }
}

function errorKind(problem: Schemas["Problem"]): string {
  if (problem.effect === "unknown") return "outcome_unknown";
  if (problem.code === 419 || problem.code === 421) return "reference_conflict";
  if (problem.code === 308) return problem.resource?.name === "other-history" ? "restored" : "pruned";
  if (problem.status >= 500) return "unavailable";
  return problem.status === 400 || problem.code === 306 ? "invalid" : "rejected";
}

function ok<T>({ data, error }: { data?: T; error?: Schemas["Problem"] }): T {
  if (error !== undefined) throw new Failure(errorKind(error), error.code, error.detail);
  return data as T;
}

/** One desk process, with a new journal. */
class Connection {
  readonly folder = mkdtempSync(join(process.env.TMPDIR ?? "/tmp", "seriatim-driver-"));
  readonly accounts = new Map<string, string>();
  readonly keysByName = new Map<string, string>();
  readonly decimals = new Map<string, number>();
  readonly scopedClients = new Map<string, Promise<Desk>>();
  readonly process: ChildProcess;
  readonly timeoutMs: number;
  baseUrl = "";
  admin!: Desk;

  constructor(request: Request) {
    mkdirSync(join(this.folder, "keys"));
    for (const [index, seed] of request.seeds.entries()) {
      writeFileSync(join(this.folder, "keys", `party-${index}.key`), `${seed}\n`, { mode: 0o600 });
    }
    const options = ["--data-dir", this.folder, "--cluster", request.ledger, "--endpoints", request.endpoints.join()];
    this.process = spawn(process.argv[2], ["desk", "--attached", "--ready-json", "--http-listen", "127.0.0.1:0", ...options], {
      stdio: ["pipe", "pipe", "ignore"],
    });
    this.timeoutMs = request.timeout_ms ?? 30_000;
  }

  async start(): Promise<void> {
    const [line] = await once(createInterface(this.process.stdout!), "line");
    this.baseUrl = `http://${JSON.parse(line).http}`;
    this.admin = this.client(readFileSync(join(this.folder, "admin.token"), "utf8").trim());
    for (const party of ok(await this.admin.GET("/v1/parties"))) this.keysByName.set(party.name, party.key);
    while (!(await fetch(`${this.baseUrl}/health/ready`)).ok) await sleep(20);
  }

  async stop(): Promise<void> {
    this.process.kill("SIGKILL");
    await once(this.process, "exit");
    rmSync(this.folder, { recursive: true });
  }

  client(token: string): Desk {
    return createClient<paths>({ baseUrl: this.baseUrl, headers: { Authorization: `Bearer ${token}` } });
  }

  /** Returns a client whose token can see and act for exactly these parties. */
  scoped(parties: string[]): Promise<Desk> {
    const unique = [...new Set(parties)].toSorted();
    const create = async (name: string) => {
      const body = { name, rights: ["see" as const, "settle" as const], parties: unique, confined: true };
      return this.client(ok(await this.admin.POST("/v1/tokens", { body })).secret!);
    };
    const client = this.scopedClients.get(unique.join()) ?? create(`token-${this.scopedClients.size}`);
    this.scopedClients.set(unique.join(), client);
    return client;
  }

  async execute(request: Request): Promise<unknown> {
    const { op, reference } = request;
    if (op === "account") return this.accounts.set(request.account!, request.party).get(request.account!);
    if (op === "asset") return this.asset(request.asset);
    if (op === "cursor") return ok(await this.admin.GET("/v1/balances")).cursor;
    if (op === "follow") return this.events(request.parties ? await this.scoped(request.parties) : this.admin, request);
    if (op === "balances_at") return this.balances(await this.scoped(request.parties!), request);

    const party = this.accounts.get(request.account!)!;
    const others = [...(request.also ?? []), ...(request.legs ?? []).map((leg) => leg.account!)];
    const desk = await this.scoped([party, ...others.map((name) => this.accounts.get(name)!)]);
    const params = { path: { reference }, query: { party: request.payer ?? party } };
    switch (op) {
      case "define_asset": {
        const { symbol, name, decimals } = request;
        ok(await this.admin.POST("/v1/assets", { body: { issuer: party, symbol, name, decimals } }));
        return this.asset(`${symbol}@${party}`);
      }
      case "lookup":
        return this.lookup(desk, reference, params.query.party);
      case "wait":
        for (const deadline = Date.now() + (request.timeout_ms ?? this.timeoutMs); Date.now() < deadline; await sleep(50)) {
          const found = await this.lookup(desk, reference, party);
          if (found !== null && found.state !== "proposed") return found;
        }
        throw new Failure("outcome_unknown", 304, "the settlement is still open");
      case "proof":
        return ok(await desk.GET("/v1/settlements/{reference}/proof", { params, parseAs: "text" }));
      case "balance":
      case "balances":
        return this.balances(desk, request);
      case "proposals": {
        const page = ok(await desk.GET("/v1/settlements", { params: { query: { party, status: "open" } } }));
        return Promise.all(page.settlements.map((settlement) => this.settlement(settlement)));
      }
      case "events":
        return this.events(desk, request);
      case "merge":
        return ok(await desk.POST("/v1/parties/{party}/merge", { params: { path: { party } }, body: { asset: request.asset } })).merged;
      default:
        if (WRITES.includes(op)) return this.write(desk, party, request);
        throw new Failure("unsupported", 0, `a desk has no ${op}`);
    }
  }

  async write(desk: Desk, party: string, request: Request): Promise<unknown> {
    try {
      const answer = ok(await desk.POST("/v1/settlements", { body: await this.instruction(party, request) }));
      if (Array.isArray(answer) || "dry_run" in answer) throw new Error("expected a single settlement");
      return await this.settlement(answer);
    } catch (error) {
      if (!(error instanceof Failure)) throw error;
      error.fields.reference = request.reference;
      if (error.fields.code === 419) error.fields.original = await this.lookup(desk, request.reference, party);
      throw error;
    }
  }

  async instruction(party: string, request: Request): Promise<Schemas["Instruction"]> {
    const { op, reference, their_reference: theirs } = request;
    const text = async (amount?: Amount) => amount && (await this.amountText(amount));
    const leg = async ({ account, to, amount }: Payment): Promise<Schemas["InstructionLeg"]> => ({
      payer: account && this.accounts.get(account),
      receiver: to,
      amount: await this.amountText(amount),
    });
    const payments = request.legs ?? request.payments;
    const common = {
      party,
      reference,
      counterparty: request.counterparty ?? request.to,
      legs: payments && (await Promise.all(payments.map(leg))),
      not_after: request.not_after_ms === undefined ? undefined : new Date(request.not_after_ms).toISOString(),
      expires_in: request.expires_in_ms === undefined ? undefined : `${request.expires_in_ms / 1000}s`,
    };
    if (op === "capture" || (op === "transfer" && request.counterparty)) {
      return { ...common, action: "capture", counterparty_reference: theirs, receive: await text(request.amount) };
    }
    if (op === "accept" && TERMS_ID.test(theirs ?? "")) return { action: op, party, reference, terms: theirs };
    if (op === "reject" && TERMS_ID.test(reference)) return { action: op, party, terms: reference };
    return {
      ...common,
      action: op === "pay_many" ? "transfer" : (op as Schemas["Action"]),
      counterparty_reference: theirs,
      deliver: await text(request.amount ?? request.deliver),
      receive: await text(request.receive),
    };
  }

  async lookup(desk: Desk, reference: string, party: string) {
    const found = await desk.GET("/v1/settlements/{reference}", { params: { path: { reference }, query: { party } } });
    return found.response.status === 404 ? null : this.settlement(ok(found));
  }

  async balances(desk: Desk, request: Request): Promise<unknown> {
    const { balances, cursor } = ok(await desk.GET("/v1/balances", { params: { query: { at: request.at } } }));
    const all = balances.map(({ available, locked, total }) => ({ available, locked, total, cursor }));
    if (request.op !== "balance") return all;
    const zero = await this.amount(request.asset, "0");
    return all.find(({ total }) => total.asset === request.asset) ?? { available: zero, locked: zero, total: zero, cursor };
  }

  async events(desk: Desk, request: Request): Promise<unknown[]> {
    const [events, deadline] = [[] as unknown[], Date.now() + request.wait_ms];
    for (let after = request.after ?? undefined; ; ) {
      const wait = Math.min(Math.floor((deadline - Date.now()) / 1000), 5);
      const query = { after, until: request.until, limit: request.limit - events.length, wait };
      const page = ok(await desk.GET("/v1/changes", { params: { query } }));
      events.push(...page.changes.map((change) => this.event(change)));
      after = page.cursor ?? undefined;
      if (events.length === request.limit || (page.is_end && (request.until !== undefined || wait <= 0))) return events;
    }
  }

  event({ cursor, party, changes, ...change }: Schemas["Change"]): unknown {
    const { kind, state, transaction, batch, terms } = change;
    const transfers = change.transfers.map((it) => ({ ...it, payer: this.key(it.payer), receiver: this.key(it.receiver) }));
    const settlement = { kind, state, transaction, batch, terms, transfers, ...this.referencesAndTimes(change) };
    return { cursor, party: this.key(party), changes, settlement };
  }

  async settlement(settlement: Schemas["Settlement"]) {
    const legs = settlement.net_legs ?? settlement.legs;
    const transfer = async (leg: Schemas["Leg"]) => ({
      payer: this.key(leg.payer),
      receiver: this.key(leg.receiver),
      amount: await this.amount(leg.asset, leg.minor_units),
    });
    const isTrade = settlement.kind === "swap" && legs.some((leg) => leg.payer !== legs[0].payer);
    return {
      kind: settlement.redemption ? "redemption" : isTrade ? "trade" : settlement.kind.replace("swap", "payment"),
      state: settlement.status === "open" ? "proposed" : settlement.status,
      transaction: settlement.transaction,
      batch: settlement.batch,
      terms: settlement.terms ?? null,
      transfers: await Promise.all(legs.map(transfer)),
      ...this.referencesAndTimes(settlement),
    };
  }

  referencesAndTimes({ references, time, expires_at }: Pick<Schemas["Change"], "references" | "time" | "expires_at">) {
    return {
      references: references.map(({ party, reference }) => ({ party: this.key(party), reference })),
      time_ms: time ? Date.parse(time) : null,
      expires_ms: expires_at ? Date.parse(expires_at) : null,
    };
  }

  key(name: string): string {
    return this.keysByName.get(name) ?? name;
  }

  async asset(asset: string) {
    const { name, decimals } = ok(await this.admin.GET("/v1/assets/{asset}", { params: { path: { asset } } }));
    if (typeof decimals === "number") this.decimals.set(asset, decimals);
    return { id: asset, name, decimals };
  }

  async amount(asset: string, minorUnits: string): Promise<Amount> {
    const decimals = this.decimals.get(asset) ?? (await this.asset(asset)).decimals;
    if (typeof decimals !== "number") return { asset, decimal: null, minor_units: minorUnits };
    const [, sign, digits] = /^(-?)(.*)$/.exec(minorUnits)!;
    const padded = digits.padStart(decimals + 1, "0");
    const decimal = decimals === 0 ? padded : `${padded.slice(0, -decimals)}.${padded.slice(-decimals)}`;
    return { asset, decimal: sign + decimal, minor_units: minorUnits };
  }

  async amountText({ asset, decimal, minor_units: minorUnits }: Amount): Promise<string> {
    return `${decimal ?? (await this.amount(asset, minorUnits!)).decimal ?? minorUnits} ${asset}`;
  }
}

let connection: Connection | undefined;

/** Stops waiting as an HTTP client's timeout does. The desk continues the request. */
async function call(request: Request): Promise<unknown> {
  if (request.op === "connect") {
    await connection?.stop();
    connection = new Connection(request);
    return connection.start();
  }
  const timeout = ["events", "follow"].includes(request.op) && !request.until ? Infinity : connection!.timeoutMs;
  const delay = Math.min(request.cancel_after_ms ?? request.timeout_ms ?? timeout, 2 ** 31 - 1);
  const expire = async () => {
    await sleep(delay, undefined, { ref: false });
    if (request.cancel_after_ms !== undefined) throw new Failure("cancelled", 0, "the wait was cancelled");
    const isWrite = WRITES.includes(request.op) || request.op === "wait";
    const failure = new Failure(isWrite ? "outcome_unknown" : "unavailable", 304, "the desk did not respond in time");
    failure.fields.reference = request.reference;
    throw failure;
  };
  return Promise.race([connection!.execute(request), expire()]);
}

async function respond(request: Request): Promise<void> {
  try {
    console.log(JSON.stringify({ id: request.id, ok: (await call(request)) ?? null }));
  } catch (error) {
    if (!(error instanceof Failure)) throw error;
    console.log(JSON.stringify({ id: request.id, error: error.fields }));
  }
}

for await (const line of createInterface(process.stdin)) void respond(JSON.parse(line));
await connection?.stop();
process.exit(0);
