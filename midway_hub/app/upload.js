// Reports files over the size limit before Gradio refuses them, since its message does not say how to raise the limit.
function check(event) {
  if (!props.max_bytes || !event.target.closest('#mw-upload')) return;
  const files = [...(event.dataTransfer ?? event.target).files];
  const size = files.reduce((sum, file) => sum + file.size, 0);
  if (size <= props.max_bytes) return;

  event.preventDefault();
  event.stopPropagation();
  if (event.type === 'change') event.target.value = '';  // so that the same file can be chosen again
  else event.target.dispatchEvent(new DragEvent('dragleave', {bubbles: true}));  // ends the field's highlight
  trigger('submit', {names: files.map(file => file.name), size});
}

for (const type of ['change', 'drop']) document.addEventListener(type, check, {capture: true});
