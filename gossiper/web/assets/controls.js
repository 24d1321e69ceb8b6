// The buttons of a local cluster.

function showButtons(endpoint) {
  const node = nodes[endpoint], row = rows.get(endpoint), box = row.children[2];
  row.querySelector(".name").textContent = node?.name ?? "";
  const actions = (node?.actions ?? []).join();
  if (box.dataset.actions === actions) return;
  box.dataset.actions = actions;
  const focused = box.contains(document.activeElement);
  box.replaceChildren(...(node?.actions ?? []).map((action) => {
    const button = createElement("button", action[0].toUpperCase() + action.slice(1));
    button.setAttribute("aria-label", `${action} ${node.name}`);
    button.addEventListener("click", async () => {
      const command = JSON.stringify({ token: CONTROL.token, node: node.name, action });
      const response = await fetch(`${BASE}do`, { method: "POST", body: command });
      if (response.ok) showNodes(await response.json()); else alert(await response.text());
    });
    return button;
  }));
  if (focused) box.firstElementChild?.focus();
}

function showNodes(update) {
  nodes = update;
  for (const endpoint of rows.keys()) showButtons(endpoint);
  drawMap();
}
