// Agents for tests/support/ag_ui.py. Each input line starts a run or calls a method; each output line is an event or a run's end.
import { createInterface } from "node:readline";
import { HttpAgent } from "@ag-ui/client";
import { HeadwaterAgent } from "./headwater-agent.js";

const agents = {}, clients = { HttpAgent, HeadwaterAgent };

async function run({ tab, client, options, method, message, edit, resume }) {
  const agent = (agents[tab] ??= new clients[client](options).clone()); // as CopilotKit's runtime does
  const report = (fields) => console.log(JSON.stringify({ tab, messages: agent.messages, ...fields }));
  if (method) return agent[method]();
  if (message) agent.addMessage(message);
  if (edit) agent.setMessages(agent.messages.map((each) => (each.id === edit.id ? edit : each)));
  try {
    await agent.runAgent({ resume }, { onEvent: ({ event }) => report({ event }), onMessagesChanged: () => report({}) });
    report({ end: "" });
  } catch (error) {
    report({ end: String(error) });
  }
}

console.error = () => {}; // repeats what runAgent throws; warnings about events still reach stderr
createInterface({ input: process.stdin })
  .on("line", (line) => run(JSON.parse(line)))
  .on("close", () => process.exit());
