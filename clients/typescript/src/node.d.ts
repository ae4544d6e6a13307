// The parts of Node.js that the runtime uses, so that building needs only the compiler.

declare module "node:http" {
  export interface Socket {
    once(event: "connect" | "secureConnect", listener: () => void): void;
  }
  export interface IncomingMessage extends AsyncIterable<Uint8Array> {
    statusCode: number;
    headers: Record<string, string>;
    destroy(error?: Error): void;
  }
  export interface ClientRequest {
    reusedSocket: boolean;
    on(event: "socket", listener: (socket: Socket) => void): void;
    on(event: "response", listener: (response: IncomingMessage) => void): void;
    on(event: "error", listener: (error: Error) => void): void;
    end(body?: Uint8Array): void;
    destroy(error?: Error): void;
  }
  export class Agent {
    constructor(options: object);
    destroy(): void;
  }
  export function request(options: object): ClientRequest;
}

declare module "node:https" {
  export { Agent, request } from "node:http";
}

declare module "node:timers/promises" {
  export function setTimeout<T>(ms: number, value: T, options: { ref: boolean }): Promise<T>;
}

declare module "node:fs" {
  export function readFileSync(path: string, encoding: "utf8"): string;
}

declare module "node:buffer" {
  export const Buffer: {
    from(text: string): { toString(encoding: "latin1"): string };
    concat(parts: Uint8Array[]): Uint8Array;
  };
}
