// Elements of a page. Texts become text nodes, so they cannot add markup.

export const present = (children) => children.flat().filter(Boolean);

export function html(tag, classes, ...children) {
  const element = document.createElement(tag);
  element.className = classes;
  element.append(...present(children));
  return element;
}
