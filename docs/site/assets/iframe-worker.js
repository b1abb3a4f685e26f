// Browsers start no web worker from a file: URL, and search runs in one. Run it in a frame instead.
if (location.protocol === "file:") {
  window.Worker = class {
    constructor(url) {
      this.frame = document.body.appendChild(document.createElement("iframe"));
      this.frame.hidden = true;
      const scope = this.frame.contentWindow;
      scope.postMessage = (data) => this.onmessage?.({ data: structuredClone(data) });
      const script = Object.assign(scope.document.createElement("script"), { src: url });
      this.loaded = new Promise((resolve) => (script.onload = () => resolve(scope)));
      scope.document.head.appendChild(script);
    }

    postMessage(message) {
      const data = structuredClone(message); // Search changes the query that it receives.
      this.loaded.then((scope) => scope.dispatchEvent(new MessageEvent("message", { data })));
    }

    terminate() {
      this.frame.remove();
    }
  };
}
