// Makes Node.js follow the request's random stream, and includes short timers in the request that sets them.
// The adapter loads this file through NODE_OPTIONS.
"use strict";
const { AsyncLocalStorage, createHook } = require("async_hooks");
const crypto = require("crypto");
const fs = require("fs");
const Module = require("module");
const net = require("net");

// Deliberately unusual: the shim has one stream per read length, so other reads do not shift this one.
const POOL_BYTES = 6 * 37;
const LATE_WORK_MS_MAX = 5000;

// ---- Random numbers ----

let pool = Buffer.alloc(0);

function random48() {
  if (!pool.length) pool = crypto.randomFillSync(Buffer.alloc(POOL_BYTES));
  const value = pool.readUIntBE(0, 6);
  pool = pool.subarray(6);
  return value;
}

Math.random = () => random48() / 2 ** 48;

// These two functions keep random bytes from earlier requests.
const { randomInt, randomUUID } = crypto;
crypto.randomUUID = (options) => randomUUID({ ...options, disableEntropyCache: true });
if (crypto.webcrypto) Object.getPrototypeOf(crypto.webcrypto).randomUUID = () => crypto.randomUUID();
crypto.randomInt = (...given) => {
  const callback = typeof given[given.length - 1] === "function" ? given.pop() : undefined;
  const [min, max] = given[1] === undefined ? [0, given[0]] : given;
  const range = max - min;
  if (!(Number.isSafeInteger(min) && Number.isSafeInteger(max) && range > 0 && range < 2 ** 48)) {
    return randomInt(min, max); // throws the usual error
  }
  let value = random48();
  while (value >= 2 ** 48 - (2 ** 48 % range)) value = random48();
  return callback ? process.nextTick(callback, undefined, min + (value % range)) : min + (value % range);
};

// These packages draw many ids at once, and keep the rest for later requests. With a pool of one id, they keep nothing.
const POOLS = [
  [/(rnds8Pool = new Uint8Array\()256\)/, "$1 16)"], // uuid
  [/(const POOL_SIZE_MULTIPLIER = )128/, "$1  1"], // nanoid
];
const compile = Module.prototype._compile;
Module.prototype._compile = function (source, path, ...given) {
  const pools = /\/(uuid|nanoid)\//.test(path) ? POOLS : [];
  return compile.call(this, pools.reduce((text, pool) => text.replace(...pool), source), path, ...given);
};

// ---- Timers ----

const requests = new AsyncLocalStorage();

// This also sees the timers of `timers/promises`. Intervals never end, so they are not waited for.
createHook({
  init(_id, type, _trigger, timer) {
    const request = type === "Timeout" && !timer._repeat && requests.getStore();
    if (request?.timers && performance.now() + timer._idleTimeout <= request.endMs) request.timers.push(timer);
  },
}).enable();

function isBusy(request) {
  if (!request.timers || performance.now() > request.endMs) return false;
  if (request.timers.some((timer) => timer.hasRef() && !timer._destroyed)) return true;
  return process.getActiveResourcesInfo().some((name) => /^(FSReq|CloseReq)/.test(name)); // It may set a timer next.
}

// The barrier probe is a connection without data. Close it only when the request's timers have fired.
function delayBarrier(socket, request) {
  const end = socket.end;
  socket.end = function endWhenIdle(...given) {
    if (socket.bytesRead) return end.apply(socket, given);
    if (isBusy(request)) {
      requests.run({}, () => setTimeout(endWhenIdle, 5, ...given));
      return socket;
    }
    request.timers = undefined;
    return end.apply(socket, given);
  };
}

// ---- Requests ----

const emit = net.Server.prototype.emit;
const pagePath = process.env.SPARE_SHIM_PAGE;
let page;
let current = {};

function readGeneration() {
  const bytes = Buffer.alloc(8);
  fs.readSync((page ??= fs.openSync(pagePath, "r")), bytes, 0, 8, 0);
  return bytes.readBigUInt64LE();
}

net.Server.prototype.emit = function (name, ...given) {
  if (name !== "connection" || !pagePath) return emit.call(this, name, ...given);
  const generation = readGeneration();
  if (generation === current.generation) {
    delayBarrier(given[0], current);
  } else {
    pool = Buffer.alloc(0);
    current.timers = undefined;
    current = { generation, endMs: performance.now() + LATE_WORK_MS_MAX, timers: [] };
  }
  return requests.run(current, () => emit.call(this, name, ...given));
};

Module.syncBuiltinESMExports();
