// The tests use these modules without types, so that they need only the compiler.
declare module "node:assert/strict";
declare module "node:fs";
declare module "node:net";
declare module "node:process";
declare module "node:test";
