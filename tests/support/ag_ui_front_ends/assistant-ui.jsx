// assistant-ui's primitives in the guide's provider. copilotkit.js renders the same elements.
import { ActionBarPrimitive, ComposerPrimitive, MessagePrimitive, ThreadPrimitive, useAuiState } from "@assistant-ui/react";
import { useAgUiInterrupts, useAgUiSubmitInterruptResponses } from "@assistant-ui/react-ag-ui";
import { StrictMode, useState } from "react";
import { createRoot } from "react-dom/client";
import { ChatProvider } from "./chat-provider.jsx";

const { kind, threadId, token } = Object.fromEntries(new URLSearchParams(location.search));
const Text = ({ text }) => text && <p>{text}</p>;
const Tool = ({ toolName, result }) => <p>{`${toolName}: ${String(result ?? "open").slice(0, 8)}`}</p>;
const EditComposer = () => <ComposerPrimitive.Root><ComposerPrimitive.Input /></ComposerPrimitive.Root>;

function Message() {
  const error = useAuiState(({ message }) => message.status?.error);
  const isUsers = useAuiState(({ message }) => message.role === "user");
  return (
    <MessagePrimitive.Root>
      <MessagePrimitive.Parts components={{ Text, tools: { Fallback: Tool } }} />
      {error && <b className="error">{error.message ?? String(error)}</b>}
      {isUsers ? <ActionBarPrimitive.Edit>Edit</ActionBarPrimitive.Edit> : <ActionBarPrimitive.Reload>Regenerate</ActionBarPrimitive.Reload>}
    </MessagePrimitive.Root>
  );
}

function Thread() {
  const [question] = useAgUiInterrupts(), submit = useAgUiSubmitInterruptResponses();
  const isBusy = useAuiState(({ thread }) => thread.isRunning || thread.isLoading);
  const approve = () => submit([{ interruptId: question.id, status: "resolved", payload: true }]).catch(() => {});
  return (
    <ThreadPrimitive.Root>
      <main><ThreadPrimitive.Messages components={{ Message, EditComposer }} /></main>
      <output id="status">{isBusy ? "running" : question ? "asking" : "idle"}</output>
      {question && <button id="approve" onClick={approve}>{question.message}</button>}
      <ComposerPrimitive.Root>
        <ComposerPrimitive.Input id="text" />
        <ComposerPrimitive.Send id="send">Send</ComposerPrimitive.Send>
        <ComposerPrimitive.Cancel id="stop">Stop</ComposerPrimitive.Cancel>
      </ComposerPrimitive.Root>
    </ThreadPrimitive.Root>
  );
}

function Page() {
  const [isShown, setShown] = useState(true), [error, setError] = useState();
  const options = { url: `/agents/${kind}/ag-ui`, threadId, headers: { Authorization: `Bearer ${token}` } };
  return (
    <>
      <button id="toggle" onClick={() => setShown(!isShown)}>{isShown ? "Unmount" : "Mount"}</button>
      {isShown && <ChatProvider {...options} onError={setError}><Thread /></ChatProvider>}
      <output id="failure">{error?.message}</output>
    </>
  );
}

createRoot(document.body.appendChild(document.createElement("div"))).render(<StrictMode><Page /></StrictMode>);
