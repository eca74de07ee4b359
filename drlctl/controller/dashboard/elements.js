// Elements of a page. Texts become text nodes, so they cannot add markup.

// Relative addresses would inherit a password in the page's address, and `fetch` refuses those. The browser sends it anyway.
document.head.append(Object.assign(document.createElement("base"), { href: location.origin + location.pathname }));

export const present = (children) => children.flat().filter(Boolean);

export function html(tag, classes, ...children) {
  const element = document.createElement(tag);
  element.className = classes;
  element.append(...present(children));
  return element;
}
