// Changes a part of the page in place. Replacing its nodes would lose the selection and the focus.

/** Makes the children of `parent` equal to `nodes`. `data-key` tells siblings with the same tag apart. */
export function update(parent, nodes) {
  const unused = new Set(parent.childNodes);
  const children = nodes.map((node) => {
    const old = [...unused].find(
      (other) => other.nodeName === node.nodeName && other.dataset?.key === node.dataset?.key,
    );
    if (!old) return node;

    unused.delete(old);
    if (old instanceof Text) updateText(old, node.data);
    else updateElement(old, node);
    return old;
  });

  for (const node of unused) node.remove();
  arrange(parent, children);
}

/** Moving a node would lose its selection and focus too, so its siblings move around it. */
function arrange(parent, children) {
  for (const [index, child] of children.entries()) {
    const isInUse = child.contains(document.activeElement) || child.contains(getSelection().anchorNode);

    while (parent.childNodes[index] !== child) {
      if (isInUse) parent.append(parent.childNodes[index]);
      else parent.insertBefore(child, parent.childNodes[index] ?? null);
    }
  }
}

function updateElement(old, node) {
  for (const name of old.getAttributeNames()) {
    if (!node.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of node.attributes) old.setAttribute(name, value);

  update(old, [...node.childNodes]);
}

/** Replaces only the words that differ, such as a count, so that the others stay selected. */
function updateText(node, text) {
  const [oldWords, words] = [node.data, text].map((content) => content.match(/\S+|\s+/g) ?? []);

  let offset = 0;
  for (const [index, word] of words.entries()) {
    if (word !== oldWords[index]) node.replaceData(offset, oldWords[index]?.length ?? 0, word);
    offset += word.length;
  }
  node.deleteData(offset, node.length);
}
