// Bundles both pages into a folder, and serves the guide's CopilotKit runtime for each kind of chat.
import { writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { fileURLToPath } from "node:url";
import { createCopilotNodeListener } from "@copilotkit/runtime/v2/node";
import { build, stop } from "esbuild";
import { chatRuntime } from "./copilot-runtime.js";

const [outdir, origin, port] = process.argv.slice(2);
const entryPoints = ["assistant-ui.jsx", "copilotkit.js"].map((name) => fileURLToPath(new URL(name, import.meta.url)));
await build({ entryPoints, outdir, bundle: true, format: "esm", jsx: "automatic" });
await stop();
for (const name of ["assistant-ui", "copilotkit"]) {
  writeFileSync(`${outdir}/${name}.html`, `<!doctype html><meta charset="utf-8"><body><script type="module" src="${name}.js"></script>`);
}

const identifyUser = (request) => ({ id: request.headers.get("authorization").split(" ")[1], name: "Ada" });
const listeners = {};
for (const kind of ["function", "graph"]) {
  const runtime = chatRuntime(`${origin}/agents/${kind}/ag-ui`, identifyUser);
  listeners[kind] = createCopilotNodeListener({ runtime, basePath: `/copilotkit/${kind}` });
}
createServer((request, response) => listeners[request.url.split("/")[2]](request, response))
  .listen(port, "127.0.0.1", () => console.log("listening"));
