// The buttons of a local cluster.

// Each button keeps its place and its element, and the focus never moves. A repeated press thus neither kills a node
// nor starts the one that it has killed.
const BUTTON_ACTIONS = [["kill"], ["pause", "resume", "start"], ["cut off", "heal"]];
const ACTION_TIMEOUT_MS = 5000;
let controls = { time: -Infinity }, pendingPresses = Promise.resolve();

// A page that has outlived its cluster has the token of that cluster.
const hasToken = () => Boolean(CONTROL.token) && CONTROL.run_id === controls.run_id;
const isEnabled = (button) => button.getAttribute("aria-disabled") === "false";

// Unlike the attribute "disabled", this leaves the focus where it is.
function enableButton(button, isAvailable) {
  button.setAttribute("aria-disabled", !(isAvailable && isConnected && hasToken()));
}

// A press waits for the reply to the previous one, and then does what its button offers by then.
function handlePress(event) {
  const button = event.currentTarget;
  // If the rows have moved, the second click of a double click hits another button.
  if (event.detail > 1 && button.dataset.action === "kill") return;
  pendingPresses = pendingPresses.then(() => isEnabled(button) && sendAction(button.dataset));
}

async function sendAction({ node, action }) {
  const body = JSON.stringify({ token: CONTROL.token, node, action });
  let error = "";
  try {
    const response = await fetch(`${BASE}do`, { method: "POST", body, priority: "high", signal: AbortSignal.timeout(ACTION_TIMEOUT_MS) });
    if (response.ok) showControls(await response.json()); else error = await response.text() || `Status ${response.status}`;
  } catch {
    error = `There was no reply to "${node ? `${action} ${node}` : action}". Check whether it has taken effect.`;
  }
  render($("action-error"), error);
}

function showButtons(box, node) {
  if (!node) return render(box);
  if (!box.children.length) box.append(...BUTTON_ACTIONS.map(() => Object.assign(createElement("button"), { onclick: handlePress })));
  BUTTON_ACTIONS.forEach((actions, index) => {
    const button = box.children[index], action = actions.find((each) => node.actions.includes(each)) ?? actions[0];
    Object.assign(button.dataset, { node: node.name, action });
    button.setAttribute("aria-label", `${action} ${node.name}`);
    render(button, action[0].toUpperCase() + action.slice(1));
    enableButton(button, node.actions.includes(action));
  });
}

function drawControls() {
  if (!CONTROL) return;
  drawMembers();
  $("repair-button").hidden = false;
  enableButton($("repair-button"), !controls.is_repairing && Object.values(nodes).some((node) => node.state === "running"));
  render($("repair-button"), controls.is_repairing ? "Repairing…" : "Repair now");
  $("token-notice").hidden = !isConnected || hasToken();
}

function showControls(update) {
  // An event that was sent before an action can arrive after the reply to that action.
  if (update.time < controls.time) return;
  const isChanged = JSON.stringify({ ...update, time: 0 }) !== JSON.stringify({ ...controls, time: 0 });
  controls = update;
  nodes = update.nodes;
  if (isChanged) drawControls();
}

$("repair-button").onclick = handlePress;
