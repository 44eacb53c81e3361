// HttpAgents for tests/support/ag_ui.py. Each input line starts a run; each output line is an event or a run's end.
const { createInterface } = require("node:readline");
const { HttpAgent } = require("@ag-ui/client");

const agents = {};

async function run({ tab, options, message, resume, abort }) {
  const agent = (agents[tab] ??= new HttpAgent(options));
  const report = (fields) => console.log(JSON.stringify({ tab, messages: agent.messages, ...fields }));
  if (abort) return agent.abortRun();
  if (message) agent.addMessage(message);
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
