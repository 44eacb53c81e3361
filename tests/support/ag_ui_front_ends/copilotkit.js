// CopilotKit's browser core, with the calls that its React components make. assistant-ui.jsx renders the same elements.
import { CopilotKitCore } from "@copilotkit/core";
import { watchChat } from "./copilot-page.js";

const { kind, threadId, token } = Object.fromEntries(new URLSearchParams(location.search));
const core = new CopilotKitCore({ runtimeUrl: `/copilotkit/${kind}`, headers: { Authorization: `Bearer ${token}` } });
const $ = (selector) => document.querySelector(selector);
await new Promise((loaded) => core.subscribe({ onAgentsChanged: () => core.getAgent("default") && loaded() }));
const agent = Object.assign(core.getAgent("default"), { threadId });
let question;

function lines({ role, content, toolCalls = [] }) {
  const result = ({ id }) => agent.messages.find((each) => each.toolCallId === id)?.content ?? "open";
  const calls = toolCalls.map((call) => `${call.function.name}: ${result(call).slice(0, 8)}`);
  return role === "tool" ? [] : [content, ...calls].filter(Boolean);
}

function render() {
  const paragraph = (textContent) => Object.assign(document.createElement("p"), { textContent });
  $("main").replaceChildren(...agent.messages.flatMap(lines).map(paragraph));
}

async function run(method, more) {
  $("#status").value = "running";
  question = undefined;
  await core[method]({ agent, ...more });
  render();
  $("#status").value = question ? "asking" : "idle";
}

document.body.innerHTML = `<main></main><output id="status"></output><button id="approve">Approve</button>
  <textarea id="text"></textarea><button id="send">Send</button><button id="stop">Stop</button><output id="failure"></output>`;
$("#send").onclick = () => {
  agent.addMessage({ id: crypto.randomUUID(), role: "user", content: $("#text").value });
  run("runAgent");
};
$("#approve").onclick = () => run("runAgent", { resume: [{ interruptId: question.id, status: "resolved", payload: true }] });
$("#stop").onclick = () => core.stopAgent({ agent });
const showError = ({ message }) => void ($("#failure").value = message);
core.subscribe({ onError: ({ error }) => showError(error) });
agent.subscribe({ onMessagesChanged: render, onRunFinishedEvent: ({ interrupts }) => void (question = interrupts?.[0]) });
watchChat(agent, showError);
run("connectAgent");
